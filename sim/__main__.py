"""Entry point of `python -m sim`."""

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
    """Run deterministic simulations of gossipcache clusters.

    See docs/how-to/simulator.md for an introduction.
    """


for command in COMMANDS:
    main.add_command(command)

if __name__ == "__main__":
    main()
