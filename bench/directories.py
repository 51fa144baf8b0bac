"""Measure what it costs to update a directory: store growth, traffic, CPU time and reads.

Each part runs on new pairs of nodes in network namespaces. A transfer is `import` on one node and
`export` on the other, and includes whatever the nodes then do in the background.
"""

import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from random import Random
from statistics import mean, median
from typing import cast

from bench import directory_data as data
from bench.contenders import NODE_PORT
from bench.measure import MIB, Sample, count_bytes_read, run_interleaved
from bench.netns import Network, create_network
from bench.nodes import (
    NodeProcess,
    forget_entry,
    list_checkouts,
    run_cluster,
    time_commands,
    use_checkout,
    wait_until_idle,
)
from bench.report import BenchmarkParams, Figure, Report

PARTS = ("edits", "edits-patched", "cpu", "reads", "additions", "additions-patched", "empty-files")
EDIT_COUNT = 20
ADDITION_COUNT = 5
ADDED_FILES = 100
DATASET_FILES = 200_000
DATASET_FILE_BYTES = 2048
EMPTY_FILES = 1_280_000
PATCHED_LINK_BYTES_PER_S = 25_000_000
"""On a fast link, nodes download the changed pieces instead of a patch."""
READ_GOAL_MIB = 100
"""Enough for Python's modules and the pieces next to the change, and less than half a shard."""
_CPU_GOALS = {"first transfer": 1.15, "one line": 0.5, "no change": 0.5}
"""Relative to a baseline without stat caches."""
_NAME = "bench"


@dataclass(frozen=True)
class _Transfer:
    """The cost of one `import` and `export`."""

    imported: Sample
    exported: Sample
    cpu_s: float
    """Of both commands and both nodes."""
    read_mib: float
    """By the same four processes."""
    sent_mib: float
    growth_mib: Sequence[float]
    """Of the sender's store and the receiver's, not counting the files that they removed."""


@dataclass(frozen=True)
class _Pair:
    """A sender and a receiver."""

    network: Network
    nodes: Sequence[NodeProcess]

    @property
    def output(self) -> Path:
        return self.network.machines[1].directory / "output"

    def transfer(self, source: Path, *import_flags: str) -> _Transfer:
        sender, receiver = self.nodes
        import_ = sender.build_command("import", "-i", _NAME, str(source), "-q", "--replace")
        export = receiver.build_command("export", "-i", _NAME, "-O", str(self.output), "-q")
        stores = [_measure_store(node) for node in self.nodes]
        cpu_before_s, read_before, sent_before = self._read_counters()
        imported = time_commands(self.nodes, [[*import_, *import_flags]])
        exported = time_commands(self.nodes, [[*export, "--overwrite"]])
        wait_until_idle(self.nodes)
        cpu_s, read_bytes, sent_bytes = self._read_counters()
        growth_mib = []
        for node, before in zip(self.nodes, stores, strict=True):
            changes = [size - before.get(path, 0) for path, size in _measure_store(node).items()]
            growth_mib.append(sum(max(0, change) for change in changes) / MIB)
        return _Transfer(
            imported,
            exported,
            cpu_s - cpu_before_s,
            (read_bytes - read_before) / MIB,
            (sent_bytes - sent_before) / MIB,
            growth_mib,
        )

    def _read_counters(self) -> tuple[float, int, int]:
        """Return the CPU time, bytes read and bytes sent. Finished commands count as ours."""
        times = os.times()
        processes = [node.process for node in self.nodes]
        nodes_cpu_s = sum(process.cpu_time_s() for process in processes)
        pids = [os.getpid(), *(process.pid for process in processes)]
        return (
            nodes_cpu_s + times.children_user + times.children_system,
            sum(count_bytes_read(pid) for pid in pids),
            self.network.machines[0].read_traffic().sent_bytes,
        )

    def read_blob_size(self) -> int:
        return cast(int, self.nodes[0].run_command("stat", "-i", _NAME)["size"])


def _measure_store(node: NodeProcess) -> dict[Path, int]:
    """Return the disk space that each file of the node's store takes."""
    sizes = {}
    for path in data.walk_files(node.home / "store"):
        with suppress(FileNotFoundError):
            sizes[path] = path.stat().st_blocks * 512
    return sizes


class _Benchmark:
    """The parts of the benchmark, and the inputs that they share."""

    def __init__(self, job: BenchmarkParams) -> None:
        self._job = job
        self._scale = job.size_bytes / data.FULL_SIZE_BYTES
        self._random = Random(1)

    @cached_property
    def _virtualenv(self) -> Path:
        path = self._job.directory / "virtualenv"
        data.create_virtualenv(path, self._scale)
        return path

    @cached_property
    def _dataset(self) -> Path:
        path = self._job.directory / "dataset"
        data.create_dataset(path, round(self._scale * DATASET_FILES), DATASET_FILE_BYTES)
        return path

    @contextmanager
    def _run_pair(self, *, patches: bool = True, checkout: Path | None = None) -> Iterator[_Pair]:
        with ExitStack() as stack:
            directory = Path(
                stack.enter_context(tempfile.TemporaryDirectory(dir=self._job.directory))
            )
            network = stack.enter_context(create_network(directory, 2))
            machines = network.machines
            if checkout is not None:
                machines = [use_checkout(machine, checkout) for machine in machines]
            settings = {} if patches else {"transfer.patches": "false"}
            cluster = run_cluster(machines, directory / "nodes", NODE_PORT, settings=settings)
            yield _Pair(network, stack.enter_context(cluster))

    def measure_edits(self, *, patches: bool) -> list[Figure]:
        modules = self._random.choices(data.list_modules(self._virtualenv), k=EDIT_COUNT)
        return self._measure_updates(
            "virtualenv, one line",
            self._virtualenv,
            [partial(data.add_line, path) for path in modules],
            patches=patches,
            growth_goal_mib=25,
            sent_goal_mib=0.1 if patches else 16,
            import_flags=["--times"],
        )

    def measure_additions(self, *, patches: bool) -> list[Figure]:
        directories = self._random.choices(sorted(self._dataset.iterdir()), k=ADDITION_COUNT)
        edits = [
            partial(data.add_files, path, ADDED_FILES, DATASET_FILE_BYTES, self._random)
            for path in directories
        ]
        return self._measure_updates(
            f"small files, {ADDED_FILES} added",
            self._dataset,
            edits,
            patches=patches,
            growth_goal_mib=60,
            sent_goal_mib=None if patches else 30,
        )

    def _measure_updates(
        self,
        title: str,
        source: Path,
        edits: Sequence[Callable[[], None]],
        *,
        patches: bool,
        growth_goal_mib: float,
        sent_goal_mib: float | None,
        import_flags: Sequence[str] = (),
    ) -> list[Figure]:
        """Transfer `source`, and report the mean cost of a transfer after each of `edits`."""
        title += ", with patches" if patches else ", without patches"
        file_count, size_bytes = data.measure_files(source)
        updates = []
        with self._run_pair(patches=patches) as pair:
            if patches:
                pair.network.limit_bandwidth(pair.network.machines[0], PATCHED_LINK_BYTES_PER_S)
            pair.transfer(source, *import_flags)
            overhead = pair.read_blob_size() / size_bytes - 1
            for number, edit in enumerate(edits, start=1):
                edit()
                updates.append(pair.transfer(source, *import_flags))
                self._job.log(f"{title} {number}/{len(edits)}: sent {updates[-1].sent_mib:.2f} MiB")
            data.verify_copy(source, pair.output)
        contents = f"% of {size_bytes / MIB:.0f} MiB in {file_count} files"
        figures = [Figure(f"{title}: padding and listing", 100 * overhead, contents, at_most=5)]
        for index, side in enumerate(("sender", "receiver")):
            growth_mib = mean(update.growth_mib[index] for update in updates)
            name = f"{title}: growth of the {side}'s store"
            figures.append(Figure(name, growth_mib, "MiB", at_most=growth_goal_mib))
        sent_mib = mean(update.sent_mib for update in updates)
        return [
            *figures,
            Figure(f"{title}: sent", sent_mib, "MiB", at_most=sent_goal_mib),
            Figure(f"{title}: CPU", mean(update.cpu_s for update in updates), "s"),
        ]

    def measure_cpu(self) -> list[Figure]:
        """Compare with the baseline, which may refuse `--times` and absolute symlinks."""
        job, source = self._job, self._virtualenv
        symlinks = [path for path in (source / "bin").iterdir() if path.is_symlink()]
        flags = ["--exclude=/bin/" + path.name for path in symlinks]
        modules = data.list_modules(source)
        transfers: dict[tuple[str, str], list[_Transfer]] = {}

        def run(name: str, pair: _Pair) -> Sample:
            for case in _CPU_GOALS:
                if case == "one line":
                    data.add_line(modules[len(modules) // 2])
                transfers.setdefault((name, case), []).append(pair.transfer(source, *flags))
            data.verify_copy(source / "lib", pair.output / "lib")
            data.remove(pair.output)
            forget_entry(pair.nodes, _NAME)
            wait_until_idle(pair.nodes)
            first = transfers[name, "first transfer"][-1]
            return replace(first.exported, seconds=first.imported.seconds + first.exported.seconds)

        with ExitStack() as stack:
            contenders = {
                name: partial(run, name, stack.enter_context(self._run_pair(checkout=checkout)))
                for name, checkout in list_checkouts(job.baseline).items()
            }
            warm_bytes = 4 * data.measure_files(source)[1]
            run_interleaved(contenders, job.runs, job.log, warm_bytes=warm_bytes)
        # The first round is the warm-up.
        cpu_s = {key: median(run.cpu_s for run in runs[1:]) for key, runs in transfers.items()}
        figures = []
        for case, goal in _CPU_GOALS.items():
            title, current_s = f"virtualenv, {case}: CPU", cpu_s["current", case]
            if job.baseline is None:
                figures.append(Figure(title, current_s, "s"))
                continue
            baseline_s = cpu_s["baseline", case]
            unit = f"times the baseline ({current_s:.2f} s; baseline {baseline_s:.2f} s)"
            figures.append(Figure(title, current_s / baseline_s, unit, at_most=goal))
        read_mib = median(run.read_mib for run in transfers["current", "no change"][1:])
        return [*figures, Figure("virtualenv, no change: read by all processes", read_mib, "MiB")]

    def measure_reads(self) -> list[Figure]:
        source = self._job.directory / "model"
        data.create_model(source, self._job.size_bytes)
        with self._run_pair() as pair:
            first = pair.transfer(source)
            data.edit_config(source)
            changed = pair.transfer(source)
            unchanged = pair.transfer(source)
            data.verify_copy(source, pair.output)
        data.remove(source)
        title = f"read by all processes, {self._job.size_bytes // MIB} MiB of shards"
        return [
            Figure(f"{title}: first transfer", first.read_mib, "MiB"),
            Figure(f"{title}: config.json", changed.read_mib, "MiB", at_most=READ_GOAL_MIB),
            Figure(f"{title}: no change", unchanged.read_mib, "MiB", at_most=READ_GOAL_MIB),
        ]

    def measure_empty_files(self) -> list[Figure]:
        source, file_count = self._job.directory / "empty", round(self._scale * EMPTY_FILES)
        data.create_dataset(source, file_count, 0)
        with self._run_pair() as pair:
            transfer = pair.transfer(source)
            exported_count = sum(len(names) for _, _, names in os.walk(pair.output))
        if exported_count != file_count:
            raise RuntimeError(f"exported {exported_count} of {file_count} files")
        imported, exported = transfer.imported, transfer.exported
        figures = []
        for command, sample, node_mib in (
            ("import", imported, imported.sender_peak_mib),
            ("export", exported, exported.receiver_peak_mib),
        ):
            title = f"{command} of {file_count} empty files"
            figures += [
                Figure(title, sample.seconds, "s"),
                Figure(f"{title}: peak memory of the command", sample.command_peak_mib, "MiB"),
                Figure(f"{title}: peak memory of its node", node_mib, "MiB"),
            ]
        return figures


def measure_directories(job: BenchmarkParams) -> Report:
    """Measure the disk space, traffic, CPU time and reads that updating a directory costs."""
    benchmark = _Benchmark(job)
    parts: dict[str, Callable[[], list[Figure]]] = {
        "edits": partial(benchmark.measure_edits, patches=False),
        "edits-patched": partial(benchmark.measure_edits, patches=True),
        "cpu": benchmark.measure_cpu,
        "reads": benchmark.measure_reads,
        "additions": partial(benchmark.measure_additions, patches=False),
        "additions-patched": partial(benchmark.measure_additions, patches=True),
        "empty-files": benchmark.measure_empty_files,
    }
    figures = []
    for name in job.parts or PARTS:
        job.log(name)
        for figure in parts[name]():
            # A later part may fail, or take longer than the user is willing to wait.
            job.log(f"  {figure.name}: {figure.value:.4g} {figure.unit}")
            figures.append(figure)
    return Report(figures)
