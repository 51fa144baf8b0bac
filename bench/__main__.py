"""Command line for the benchmarks: `python -m bench NAME`."""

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
from bench import (
    compression,
    datasets,
    delta,
    directories,
    everyday,
    fleet,
    hits,
    readers,
    sizes,
    ssh,
    wan,
)
from bench.burst import measure_burst
from bench.compression import measure_compression
from bench.delta import MAX_RUNS, measure_delta
from bench.delta_data import DATA_LAYOUT
from bench.directories import measure_directories
from bench.everyday import measure_everyday
from bench.fleet import measure_fleet
from bench.gil import measure_gil
from bench.hits import measure_hits
from bench.large_store import measure_large_store
from bench.measure import MIB
from bench.membership import measure_crash_detection
from bench.netns import get_namespaces_unavailable_reason
from bench.readers import measure_readers
from bench.report import BenchmarkParams, Report
from bench.sizes import measure_sizes
from bench.ssh import measure_ssh
from bench.stat import measure_latency
from bench.transfers import (
    measure_one_to_eight,
    measure_one_to_four,
    measure_one_to_twenty,
    measure_two_hosts,
)
from bench.wan import measure_wan

BENCHMARKS: dict[str, Callable[[BenchmarkParams], Report]] = {
    "ssh": measure_ssh,
    "everyday": measure_everyday,
    "directories": measure_directories,
    "gil": measure_gil,
    "two-hosts": measure_two_hosts,
    "one-to-four": measure_one_to_four,
    "one-to-eight": measure_one_to_eight,
    "one-to-twenty": measure_one_to_twenty,
    "fleet": measure_fleet,
    "sizes": measure_sizes,
    "readers": measure_readers,
    "stat": measure_latency,
    "hits": measure_hits,
    "burst": measure_burst,
    "datasets": datasets.measure_datasets,
    "wan": measure_wan,
    "delta": measure_delta,
    "compression": measure_compression,
    "large-store": measure_large_store,
    "crash-detection": measure_crash_detection,
}
NEEDS_NAMESPACES = {
    "ssh",
    "everyday",
    "directories",
    "gil",
    "two-hosts",
    "one-to-four",
    "one-to-eight",
    "one-to-twenty",
    "fleet",
    "sizes",
    "readers",
    "wan",
    "delta",
    "compression",
}
PARTS = {
    "ssh": ssh.PARTS,
    "everyday": everyday.PARTS,
    "directories": directories.PARTS,
    "datasets": datasets.PARTS,
    "delta": delta.PARTS,
    "compression": compression.PARTS,
    "fleet": tuple(fleet.PARTS),
    "hits": hits.PARTS,
    "readers": readers.PARTS,
    "sizes": sizes.PARTS,
    "wan": wan.PARTS,
}
DEFAULT_SIZES_MIB = {
    "one-to-twenty": 256,
    "fleet": 64,
    "gil": 8192,
    "delta": 96,
    "compression": 256,
    "readers": 128,
    "wan": 128,
}
_EPILOG = f"""\
For delta, the layout of --data DIR is as follows. bench/rivals/train_weights.py writes the required
paths, and optional pairs are generated if they are missing.

\b
{DATA_LAYOUT}
"""


@click.command(epilog=_EPILOG)
@click.argument("name", type=click.Choice(["list", *BENCHMARKS]), default="list")
@click.option("--runs", default=3, show_default=True, help="Runs of each contender, interleaved.")
@click.option(
    "--size-mib",
    type=int,
    help="File size, with which all inputs of ssh, everyday and directories scale.  "
    "[default: 1024; 64 for fleet; 96 for delta; 128 for readers and wan; "
    "256 for compression and one-to-twenty; 8192 for gil]",
)
@click.option("--tasks", default=100_000, show_default=True, help="Tasks for large-store.")
@click.option(
    "--directory",
    type=click.Path(path_type=Path, exists=True),
    help="Working directory, such as /dev/shm or a slow disk.  [default: the temporary directory]",
)
@click.option(
    "--baseline",
    type=click.Path(path_type=Path, exists=True, resolve_path=True),
    help="A checkout of another commit, for ssh, everyday, directories, gil, hits, readers, "
    "sizes, wan and compression's broadcast to compare with.",
)
@click.option(
    "--data",
    type=click.Path(path_type=Path, exists=True, file_okay=False, resolve_path=True),
    metavar="DIR",
    help="A model for compression, or real data for delta; see below.  [default: synthetic data]",
)
@click.option(
    "--part",
    "parts",
    metavar="PART",
    multiple=True,
    help="A part to run; `list` names them. Repeatable.  [default: all]",
)
@click.option(
    "--rate-mbit",
    "rates_mbit",
    type=click.IntRange(min=0),
    multiple=True,
    help="A link rate for the time part of delta, or 0 for unlimited. Repeatable; rsync runs only "
    "at the first.  [default: 100, 1000, 0]",
)
@click.option(
    "--hosts", "host_count", default=3, show_default=True, help="Hosts for compression's broadcast."
)
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON.")
def main(
    name: str,
    runs: int,
    size_mib: int | None,
    tasks: int,
    directory: Path | None,
    baseline: Path | None,
    data: Path | None,
    parts: tuple[str, ...],
    rates_mbit: tuple[int, ...],
    host_count: int,
    as_json: bool,
) -> None:
    """Run the benchmark NAME and print its results, or `list` the benchmarks."""
    if name == "list":
        for benchmark_name, benchmark in BENCHMARKS.items():
            click.echo(f"{benchmark_name:<16} {(benchmark.__doc__ or '').splitlines()[0]}")
            if benchmark_name in PARTS:
                click.echo(f"{'':<16} Parts: {', '.join(PARTS[benchmark_name])}")
        return
    for part in parts:
        if part not in PARTS.get(name, ()):
            raise click.UsageError(f"invalid part of {name}: {part}\nsee `python -m bench list`")
    if name == "delta" and not 1 <= runs <= MAX_RUNS:
        raise click.UsageError(f"invalid number of runs: {runs}\ndelta supports 1 to {MAX_RUNS}")
    if name in NEEDS_NAMESPACES and (reason := get_namespaces_unavailable_reason()):
        raise click.ClickException(f"cannot run {name}: {reason}")

    def log(line: str) -> None:
        print(line, file=sys.stderr, flush=True)

    # Unwind the stack on SIGTERM, so that no node outlives the benchmark.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))
    # Compile up front, as pip does, so that commands are not timed with compilation.
    compileall.compile_dir(Path(gossipcache.__file__).parent, quiet=1)
    if baseline is not None:
        compileall.compile_dir(baseline / "gossipcache", quiet=1)
    with tempfile.TemporaryDirectory(dir=directory, prefix="gossipcache-bench-") as work_dir:
        size_bytes = (size_mib or DEFAULT_SIZES_MIB.get(name, 1024)) * MIB
        params = BenchmarkParams(
            Path(work_dir).resolve(),
            size_bytes,
            runs,
            log,
            tasks,
            baseline,
            data,
            parts,
            rates_mbit,
            host_count,
        )
        report = BENCHMARKS[name](params)
    click.echo(
        json.dumps(report.as_json())
        if as_json
        else f"{_describe_commit()}\n\n{report.to_markdown()}"
    )


def _describe_commit() -> str:
    command = ["git", "-C", str(Path(__file__).parent), "rev-parse", "--short", "HEAD"]
    output = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    return f"Commit {output or 'unknown'}."


if __name__ == "__main__":
    main()
