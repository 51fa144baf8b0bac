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
    run_concurrently,
    run_interleaved,
    summarize_samples,
    write_random_file,
)
from bench.nodes import NodeProcess, run_standalone_node, time_commands
from bench.report import Figure, Job, Report

IMPORT = "gossipcache import FILE"
PIPE = "cat FILE | gossipcache import -"
EXPORT = "gossipcache export --local"
SYNCED = "gossipcache export --local --sync"
COPY = "cp"
SYNCED_COPY = "cp and sync"


def measure_local(job: Job) -> Report:
    """Compare import and export on one machine with `cp`.

    An import includes an fsync, so its baseline is a synced copy.
    """
    file, output = job.directory / "file", job.directory / "output"
    write_random_file(file, job.size_bytes)
    with run_standalone_node(job.directory / "node") as node:
        node.call("import", "-i", "bench", str(file))
        contenders: Mapping[str, Contender] = {
            IMPORT: partial(_time_import, node, node.command("import", "-i", "again", str(file))),
            f"{IMPORT} (sha256 name)": partial(
                _time_import, node, node.command("import", str(file))
            ),
            PIPE: partial(
                _time_import, node, _pipe_from(file, node.command("import", "-i", "again", "-"))
            ),
            EXPORT: partial(_time_export, node, file, output),
            SYNCED: partial(_time_export, node, file, output, "--sync"),
            COPY: partial(_time_copy, file, output),
            SYNCED_COPY: partial(_time_copy, file, output, "conv=fsync"),
        }
        samples = run_interleaved(contenders, job.runs, job.log)
    figures = [
        Figure("CPU of import: pipe vs file", _compute_cpu_ratio(samples, PIPE, IMPORT),
               "times", at_most=1.5),
        Figure("import vs cp and sync", compute_speedup(samples, IMPORT, SYNCED_COPY), "times"),
        Figure("local export vs cp", compute_speedup(samples, EXPORT, COPY), "times"),
        Figure("synced export vs cp", compute_speedup(samples, SYNCED, SYNCED_COPY), "times"),
    ]  # fmt: skip
    return Report(figures, summarize_samples(samples, job.size_bytes))


def _time_import(node: NodeProcess, command: list[str]) -> Sample:
    sample = time_commands([node], [command])
    tasks = node.call("ls")["tasks"]
    assert isinstance(tasks, list)
    for task in tasks:
        if task["cid"] != "bench":
            node.call("delete", "-i", task["cid"])
    return sample


def _pipe_from(file: Path, command: Sequence[str]) -> list[str]:
    return ["sh", "-c", f"cat {shlex.quote(str(file))} | {shlex.join(command)}"]


def _time_export(node: NodeProcess, file: Path, output: Path, *options: str) -> Sample:
    command = node.command("export", "-i", "bench", "-O", str(output), "--local", *options)
    sample = time_commands([node], [command])
    subprocess.run(["cmp", str(file), str(output)], check=True)
    output.unlink()
    return sample


def _time_copy(file: Path, output: Path, *options: str) -> Sample:
    synced = ["dd", f"if={file}", f"of={output}", "bs=4M", "status=none", *options]
    sample = run_concurrently([synced if options else ["cp", str(file), str(output)]])
    output.unlink()
    return sample


def _compute_cpu_ratio(samples: Mapping[str, Sequence[Sample]], ours: str, theirs: str) -> float:
    """Return the median ratio of CPU time, `ours` over `theirs`, across paired runs."""
    pairs = zip(samples[ours], samples[theirs], strict=True)
    return median(own.cpu_s / other.cpu_s for own, other in pairs)
