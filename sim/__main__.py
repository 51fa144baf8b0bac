"""`python -m sim`: runs scenarios, many at once, again from a file, makes a failing run
smaller, checks that a seed is one run, and that planted bugs are found."""

from __future__ import annotations

import click

from sim.cli.bench import bench
from sim.cli.determinism import check_determinism
from sim.cli.mutants import mutants
from sim.cli.ring import ring
from sim.cli.run import list_scenarios, replay, run
from sim.cli.shrink import report, shrink
from sim.cli.swarm import swarm

COMMANDS = (
    list_scenarios,
    run,
    swarm,
    replay,
    shrink,
    report,
    check_determinism,
    mutants,
    bench,
    ring,
)


@click.group()
def main() -> None:
    """Runs clusters of real nodes on virtual time, from a seed; see docs/how-to/simulator.md."""


for command in COMMANDS:
    main.add_command(command)

if __name__ == "__main__":
    main()
