"""Command-line interface of the fault checker."""

import random
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import click

from bench.netns import get_namespaces_unavailable_reason
from gossipcache.errors import UsageError
from gossipcache.model.units import parse_duration
from tests.faults.checker import check_history
from tests.faults.history import History
from tests.faults.injection import FAULT_GROUPS, FAULT_KINDS
from tests.faults.runner import RunConfig, run_faults
from tests.faults.summary import format_summary
from tests.faults.testbed import MAX_SCHEDULERS

FAULT_NAMES = ", ".join([*FAULT_GROUPS, *FAULT_KINDS])


def _parse_faults(text: str) -> tuple[str, ...]:
    kinds = [kind for word in text.split(",") for kind in FAULT_GROUPS.get(word, (word,))]
    for kind in kinds:
        if kind not in FAULT_KINDS:
            raise ValueError(f"invalid fault: {kind!r}; choose from {FAULT_NAMES}")
    return tuple(dict.fromkeys(kinds))


def _parse_duration(text: str) -> float:
    try:
        return parse_duration(text)
    except UsageError as error:
        raise ValueError(error.message) from error


def _report(history: History) -> bool:
    """Print the summary of a history, and return whether it is free of violations."""
    violations = check_history(history)
    click.echo(format_summary(history, violations))
    return not violations


@click.command(context_settings={"show_default": True})
@click.option(
    "--faults",
    type=_parse_faults,
    default="crashes",
    metavar="LIST",
    help=f"Comma-separated: {FAULT_NAMES}. Those that need more nodes are skipped.",
)
@click.option("--duration", "duration_s", type=_parse_duration, default="10m", metavar="DURATION")
@click.option("--seed", type=int, help="Random by default.")
@click.option("--nodes", type=click.IntRange(2, 200), default=5)
@click.option(
    "--schedulers",
    type=click.IntRange(2, MAX_SCHEDULERS),
    default=MAX_SCHEDULERS,
    help="The other nodes are peers.",
)
@click.option("--rate", type=click.FloatRange(1), default=8.0, help="Client actions per second.")
@click.option("--loopback", is_flag=True, help="Run without network namespaces, which need root.")
@click.option("--check-leaks", is_flag=True, help="Spare every third node, and watch it for leaks.")
@click.option(
    "--check",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Check this history.json instead of running a cluster.",
)
def main(
    faults: tuple[str, ...],
    duration_s: float,
    seed: int | None,
    nodes: int,
    schedulers: int,
    rate: float,
    loopback: bool,
    check_leaks: bool,
    check: Path | None,
) -> None:
    """Inject faults into a cluster of real nodes, and check what its clients saw."""
    if check:
        sys.exit(0 if _report(History.load(check)) else 1)
    faults = tuple(kind for kind in faults if FAULT_KINDS[kind].min_nodes <= nodes)
    if not faults:
        raise click.UsageError(f"cannot inject these faults into {nodes} nodes")
    if loopback and any(FAULT_KINDS[kind].needs in ("namespaces", "disks") for kind in faults):
        raise click.UsageError("cannot inject network or disk faults with --loopback")
    if not loopback and (reason := get_namespaces_unavailable_reason()):
        raise click.UsageError(f"cannot create namespaces: {reason}\nhint: use --loopback")
    config = RunConfig(
        seed=random.randrange(10**6) if seed is None else seed,
        faults=faults,
        duration_s=duration_s,
        nodes=nodes,
        schedulers=schedulers,
        actions_per_s=rate,
        use_namespaces=not loopback,
        check_leaks=check_leaks,
    )
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="gossipcache-faults-"))
    click.echo(f"seed {config.seed}, {nodes} nodes in {directory}")
    if not _report(run_faults(config, directory, click.echo)):
        sys.exit(f"FAILED with --seed {config.seed}; the history and node logs are in {directory}")
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
