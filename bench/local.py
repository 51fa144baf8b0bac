"""Compare import and export on a single node with `cp`."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median

from bench.measure import (
    Contender,
    Sample,
    compute_speedup,
    run_interleaved,
    summarize_samples,
    time_concurrent_commands,
    write_random_file,
)
from bench.nodes import NodeProcess, run_standalone_node, time_commands
from bench.report import BenchmarkParams, Figure, Report

IMPORT_LABEL = "gossipcache import FILE"
PIPED_IMPORT_LABEL = "cat FILE | gossipcache import -"
EXPORT_LABEL = "gossipcache export --local"
SYNCED_EXPORT_LABEL = "gossipcache export --local --sync"
COPY_LABEL = "cp"
SYNCED_COPY_LABEL = "cp and sync"


def measure_local_import_export(job: BenchmarkParams) -> Report:
    """Compare import and export on one machine with `cp`.

    An import includes an fsync, so its baseline is a synced copy.
    """
    file, output = job.directory / "file", job.directory / "output"
    write_random_file(file, job.size_bytes)
    with run_standalone_node(job.directory / "node") as node:
        node.run_command("import", "-i", "bench", str(file))
        contenders: Mapping[str, Contender] = {
            IMPORT_LABEL: partial(
                _time_import, node, node.build_command("import", "-i", "again", str(file))
            ),
            f"{IMPORT_LABEL} (sha256 name)": partial(
                _time_import, node, node.build_command("import", "--by-digest", str(file))
            ),
            PIPED_IMPORT_LABEL: partial(
                _time_import,
                node,
                _build_piped_command(file, node.build_command("import", "-i", "again", "-")),
            ),
            EXPORT_LABEL: partial(_time_export, node, file, output),
            SYNCED_EXPORT_LABEL: partial(_time_export, node, file, output, "--sync"),
            COPY_LABEL: partial(_time_copy, file, output),
            SYNCED_COPY_LABEL: partial(_time_copy, file, output, "conv=fsync"),
        }
        samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=3 * job.size_bytes)
    figures = [
        Figure(
            "CPU of import: pipe vs file",
            _compute_cpu_ratio(samples, PIPED_IMPORT_LABEL, IMPORT_LABEL),
            "times",
            at_most=1.5,
        ),
        Figure(
            "import vs cp and sync",
            compute_speedup(samples, IMPORT_LABEL, SYNCED_COPY_LABEL),
            "times",
        ),
        Figure(
            "local export vs cp",
            compute_speedup(samples, EXPORT_LABEL, COPY_LABEL),
            "times",
            at_least=0.8,
        ),
        Figure(
            "synced export vs cp",
            compute_speedup(samples, SYNCED_EXPORT_LABEL, SYNCED_COPY_LABEL),
            "times",
        ),
    ]
    return Report(figures, summarize_samples(samples, job.size_bytes))


def _time_import(node: NodeProcess, command: list[str]) -> Sample:
    sample = time_commands([node], [command])
    tasks = node.run_command("ls", "--local")["entries"]
    assert isinstance(tasks, list)
    for task in tasks:
        if task["name"] != "bench":
            node.run_command("delete", "-i", task["name"])
    return sample


def _build_piped_command(file: Path, command: Sequence[str]) -> list[str]:
    return ["sh", "-c", f"cat {shlex.quote(str(file))} | {shlex.join(command)}"]


def _time_export(node: NodeProcess, file: Path, output: Path, *options: str) -> Sample:
    command = node.build_command("export", "-i", "bench", "-O", str(output), "--local", *options)
    sample = time_commands([node], [command])
    subprocess.run(["cmp", str(file), str(output)], check=True)
    output.unlink()
    return sample


def _time_copy(file: Path, output: Path, *options: str) -> Sample:
    synced = ["dd", f"if={file}", f"of={output}", "bs=4M", "status=none", *options]
    sample = time_concurrent_commands([synced if options else ["cp", str(file), str(output)]])
    output.unlink()
    return sample


def _compute_cpu_ratio(samples: Mapping[str, Sequence[Sample]], ours: str, theirs: str) -> float:
    """Return the median ratio of CPU time, `ours` over `theirs`, across paired runs."""
    pairs = zip(samples[ours], samples[theirs], strict=True)
    return median(own.cpu_s / other.cpu_s for own, other in pairs)
