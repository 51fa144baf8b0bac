"""Command line for the benchmarks: `python -m bench NAME`."""

from __future__ import annotations

import compileall
import json
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import click

import gossipcache
from bench.gateway import s3
from bench.large_store import large_store
from bench.local import local
from bench.measure import MIB
from bench.membership import crash_noticed, join_storm, long_partition
from bench.netns import reason_against
from bench.profile import profile
from bench.report import Job, Report
from bench.seek import seek
from bench.small_files import small_files
from bench.stat import stat
from bench.transfers import one_to_four, one_to_twenty, two_hosts
from bench.watchers import watchers

BENCHMARKS: dict[str, Callable[[Job], Report]] = {
    "two-hosts": two_hosts,
    "one-to-four": one_to_four,
    "one-to-twenty": one_to_twenty,
    "profile": profile,
    "local": local,
    "small-files": small_files,
    "stat": stat,
    "seek": seek,
    "watchers": watchers,
    "s3": s3,
    "large-store": large_store,
    "crash-detection": crash_noticed,
    "join-storm": join_storm,
    "long-partition": long_partition,
}
ON_SEVERAL_MACHINES = {
    "two-hosts",
    "one-to-four",
    "one-to-twenty",
    "profile",
    "seek",
    "long-partition",
}
SIZES_MIB = {"one-to-twenty": 256}


@click.command()
@click.argument("name", type=click.Choice(["list", *BENCHMARKS]), default="list")
@click.option("--runs", default=3, show_default=True, help="Runs of each contender, interleaved.")
@click.option("--size-mib", type=int, help="File size.  [default: 1024; 256 for one-to-twenty]")
@click.option(
    "--directory",
    type=click.Path(path_type=Path, exists=True),
    help="Working directory, such as /dev/shm or a slow disk.  [default: the temporary directory]",
)
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
def main(name: str, runs: int, size_mib: int | None, directory: Path | None, as_json: bool) -> None:
    """Run the benchmark NAME and print its results, or `list` the benchmarks."""
    if name == "list":
        for each, benchmark in BENCHMARKS.items():
            click.echo(f"{each:<16} {(benchmark.__doc__ or '').splitlines()[0]}")
        return
    if name in ON_SEVERAL_MACHINES and (reason := reason_against()):
        raise click.ClickException(f"cannot run {name}: {reason}")

    def log(line: str) -> None:
        print(line, file=sys.stderr, flush=True)

    # Unwind the stack on SIGTERM, so that no node outlives the benchmark.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    # Compile up front, as pip does, so that commands are not timed with compilation.
    compileall.compile_dir(Path(gossipcache.__file__).parent, quiet=1)
    with tempfile.TemporaryDirectory(dir=directory, prefix="gossipcache-bench-") as work:
        size_bytes = (size_mib or SIZES_MIB.get(name, 1024)) * MIB
        found = BENCHMARKS[name](Job(Path(work).resolve(), size_bytes, runs, log))
    click.echo(json.dumps(found.as_json()) if as_json else f"{_commit()}\n\n{found.as_tables()}")


def _commit() -> str:
    command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    return f"Commit {output or 'unknown'}."


if __name__ == "__main__":
    main()
