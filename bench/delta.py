"""Measure how new versions reach four followers: with patches, without, and with `rsync -z`.

Two clusters run side by side in separate networks, so that their rounds can be interleaved. They
differ only in the setting `transfer.patches`. Traffic is encrypted, and all flags are the defaults.

A node skips a patch if its recent downloads were fast. The cluster with patches therefore always
downloads the first version of a series at the rate under test.
"""

import os
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import mean, median
from typing import Any, cast

from bench.contenders import NODE_PORT, SshServer, run_sshd, warm_page_cache
from bench.delta_data import (
    MIN_SIZE_BYTES,
    VERSION_COUNT,
    Dataset,
    generate_steps,
    prepare_dataset,
    write_safetensors,
)
from bench.measure import Sample, compute_speedup, run_interleaved, time_concurrent_commands
from bench.netns import Network, create_network
from bench.nodes import (
    POLL_INTERVAL_S,
    NodeProcess,
    run_cluster,
    run_node,
    wait_for_members,
    wait_until_idle,
)
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache

PARTS = ("bytes", "time", "import")
UNLIMITED = 0
DEFAULT_RATES_MBIT = (100, 1000, UNLIMITED)
MAX_RUNS = VERSION_COUNT - 2
"""The first version and the warm-up round each use one version of the weights."""
FOLLOWERS = 4
MISSED_VERSIONS = 3
BYTES_RATE_MBIT = 200
"""Slow enough that followers always choose a patch."""
IMPORT_RATE_MBIT = 1000
"""On a faster link, the publisher may skip the work that we want to time."""
SPEEDUP_GOALS = {100: 8.0}
"""By link rate in Mbit/s."""
TIMEOUT_S = 600.0
_NAME = "bench"
_PATCHES, _NO_PATCHES = "with patches", "without patches"
_PAIR_GOALS = {
    "shards": ("a bf16 step, as a directory of shards", 1.3),
    "header": ("a bf16 step, with a longer header", 1.3),
    "fine-tune": ("20 steps in fp32", 50.0),
    "site-tar": ("a tar of site-packages", 4.0),
    "sqlite": ("a SQLite database", 4.0),
}
"""The title of each pair, and the most that a follower may receive, in % of the new version."""


@dataclass(frozen=True)
class _Update:
    """The cost of distributing one version. Bytes are read from the interface counters."""

    seconds: float
    sent_bytes: int
    """By the publisher."""
    received_bytes: float
    """The mean of the followers."""


@dataclass
class _Cluster:
    """A publisher and its followers, in a network of their own."""

    network: Network
    nodes: list[NodeProcess]
    stack: ExitStack
    """Stops the nodes that we restart."""

    @contextmanager
    def follow(self, first_version: Path, rate_mbit: int) -> Iterator[None]:
        """Distribute `first_version` at the given rate, and delete the entry after the block."""
        with _limit_links(self.network, rate_mbit):
            for node in self.nodes[1:]:
                with _connect(node) as cache:
                    cache.pin(_NAME)
            self.publish(first_version)
            yield
        for node in self.nodes[1:]:
            with _connect(node) as cache:
                cache.unpin(_NAME)
        self.delete()

    def delete(self) -> None:
        self.nodes[0].run_command("delete", "-i", _NAME)
        wait_until_idle(self.nodes)

    def publish(self, source: Path) -> _Update:
        """Import a version, wait until all followers have it, and verify their copies."""
        publisher, *followers = self.network.machines[: len(self.nodes)]
        sent_before = publisher.read_traffic().sent_bytes
        received_before = [machine.read_traffic().received_bytes for machine in followers]
        started = time.perf_counter()
        _wait_for_version(self.nodes[1:], self._import(source), started)
        seconds = time.perf_counter() - started
        wait_until_idle(self.nodes)
        sent_bytes = publisher.read_traffic().sent_bytes - sent_before
        received_bytes = mean(
            machine.read_traffic().received_bytes - before
            for machine, before in zip(followers, received_before, strict=True)
        )
        for node in self.nodes[1:]:
            _verify_copy(node, source)
        return _Update(seconds, sent_bytes, received_bytes)

    def measure_catch_up(self, missed: Sequence[Path]) -> int:
        """Publish versions while a follower is stopped, and return what it receives afterwards."""
        stopped, machine = self.nodes.pop(), self.network.machines[-1]
        stopped.process.stop()
        for source in missed:
            self.publish(source)
        digest = str(self.nodes[0].run_command("stat", "-i", _NAME)["digest"])
        before = machine.read_traffic().received_bytes
        node = self.stack.enter_context(run_node(stopped.home, stopped.address, (), stopped.enter))
        self.nodes.append(node)
        _wait_for_version([node], digest, time.perf_counter())
        wait_until_idle(self.nodes)
        received_bytes = machine.read_traffic().received_bytes - before
        _verify_copy(node, missed[-1])
        wait_for_members(self.nodes)
        return received_bytes

    def read_patch_size(self) -> int:
        """Return the smallest payload that a follower downloaded for the current version."""
        listings = [node.run_command("pin", "--list") for node in self.nodes[1:]]
        return min(int(cast(Any, listing["entries"])[0]["network_bytes"]) for listing in listings)

    def time_import(self, source: Path) -> Sample:
        """Time an import that nobody follows, so that no download competes for the CPUs.

        One follower then downloads the version, because the next import creates a patch only if
        another node holds its base.
        """
        started = time.perf_counter()
        self._import(source)
        sample = Sample(time.perf_counter() - started, 0.0)
        holder = self.nodes[1]
        with _connect(holder) as cache:
            cache.pin(_NAME)
            cache.unpin(_NAME)
        wait_until_idle(self.nodes)
        _verify_copy(holder, source)
        return sample

    def _import(self, source: Path) -> str:
        result = self.nodes[0].run_command("import", "-i", _NAME, str(source), "--replace")
        return str(result["digest"])


@dataclass(frozen=True)
class _Testbed:
    """Both clusters. rsync shares the machines of the one without patches."""

    patched: _Cluster
    plain: _Cluster
    ssh: SshServer

    @property
    def clusters(self) -> dict[str, _Cluster]:
        return {_PATCHES: self.patched, _NO_PATCHES: self.plain}

    def run_rsync(self, old: Path, new: Path, receivers: int = 1) -> _Update:
        """Update copies of `old` to `new` with `rsync -z` over SSH."""
        sender, *machines = self.plain.network.machines[: 1 + receivers]
        outputs = [machine.directory / "output" for machine in machines]
        for output in outputs:
            subprocess.run(["cp", "--recursive", old, output], check=True)
        os.sync()
        # Two versions can have the same size and time, in which case rsync would skip the file.
        rsync = ["rsync", "-az", "--ignore-times", "-e", self.ssh.remote_shell]
        remote = f"{self.ssh.destination}:{new}{'/' if new.is_dir() else ''}"
        sent_before = sender.read_traffic().sent_bytes
        received_before = sum(machine.read_traffic().received_bytes for machine in machines)
        sample = time_concurrent_commands(
            [
                [*machine.enter, *rsync, remote, str(output)]
                for machine, output in zip(machines, outputs, strict=True)
            ]
        )
        sent_bytes = sender.read_traffic().sent_bytes - sent_before
        received = sum(machine.read_traffic().received_bytes for machine in machines)
        for output in outputs:
            _compare_and_remove(new, output)
        return _Update(sample.seconds, sent_bytes, (received - received_before) / receivers)


@contextmanager
def _create_testbed(directory: Path) -> Iterator[_Testbed]:
    with ExitStack() as stack:

        def start_cluster(name: str, settings: Mapping[str, str]) -> _Cluster:
            network = stack.enter_context(create_network(directory / name, 1 + FOLLOWERS))
            homes = directory / name / "nodes"
            cluster = run_cluster(network.machines, homes, NODE_PORT, settings=settings)
            return _Cluster(network, list(stack.enter_context(cluster)), stack)

        patched = start_cluster("patched", {})
        plain = start_cluster("plain", {"transfer.patches": "false"})
        ssh = stack.enter_context(run_sshd(directory / "ssh", plain.network.machines[0]))
        yield _Testbed(patched, plain, ssh)


def measure_delta(job: BenchmarkParams) -> Report:
    """Compare updates of four followers with patches, without them, and with `rsync -z`."""
    size_bytes = max(job.size_bytes, MIN_SIZE_BYTES)
    data = prepare_dataset(job.directory / "dataset", size_bytes, job.data, job.log)
    # Otherwise, the contender that reads a version first would pay for the disk.
    warm_page_cache(data.versions[0].parent)
    parts, rates = job.parts or PARTS, job.rates_mbit or DEFAULT_RATES_MBIT
    figures = [Figure("size of the weights", _get_size(data.versions[0]) / 1e6, "MB")]
    with _create_testbed(job.directory) as testbed:
        if "bytes" in parts:
            figures += _measure_weight_bytes(job, testbed, data.versions)
            figures += _measure_pair_bytes(job, testbed, data)
        if "time" in parts:
            for rate_mbit in rates:
                figures += _measure_time(job, testbed, data.versions, rate_mbit)
            figures.append(_measure_rsync_time(job, testbed, data.versions, rates[0]))
        if "import" in parts:
            figures += _measure_import(job, testbed, data.versions)
    return Report(figures)


def _measure_weight_bytes(
    job: BenchmarkParams, testbed: _Testbed, versions: Sequence[Path]
) -> list[Figure]:
    job.log("bytes: a bf16 step, and missed versions")
    steps = min(job.runs, len(versions) - 1 - MISSED_VERSIONS)
    missed = versions[1 + steps : 1 + steps + MISSED_VERSIONS]
    patched, plain = testbed.patched, testbed.plain
    with patched.follow(versions[0], BYTES_RATE_MBIT):
        updates = [
            (patched.publish(source), patched.read_patch_size())
            for source in versions[1 : 1 + steps]
        ]
        patched_catch_up = patched.measure_catch_up(missed)
    # Only a node with patches behaves differently on a fast link, so the others need no limit.
    with plain.follow(versions[steps - 1], UNLIMITED):
        plain_step = plain.publish(versions[steps])
        # Without patches, the intermediate versions make no difference.
        plain_catch_up = plain.measure_catch_up(missed[-1:])
    patch_bytes = median(size for _, size in updates)
    return [
        _build_bytes_figure(
            "a bf16 step, as one file",
            versions[steps],
            goal_percent=1.3,
            patched=median(update.received_bytes for update, _ in updates),
            plain=plain_step.received_bytes,
            rsync=testbed.run_rsync(versions[steps - 1], versions[steps]).received_bytes,
        ),
        _build_bytes_figure(
            f"after {MISSED_VERSIONS} missed versions",
            missed[-1],
            goal_percent=4.0,
            patched=patched_catch_up,
            plain=plain_catch_up,
            rsync=testbed.run_rsync(versions[steps], missed[-1]).received_bytes,
        ),
        Figure(
            f"the publisher's upload to {FOLLOWERS} followers",
            median(update.sent_bytes / size for update, size in updates),
            f"patches (of {patch_bytes / 1e6:.3g} MB)",
            at_most=2.0,
        ),
    ]


def _measure_pair_bytes(job: BenchmarkParams, testbed: _Testbed, data: Dataset) -> list[Figure]:
    figures = []
    for name, (old, new) in data.pairs.items():
        title, goal_percent = _PAIR_GOALS[name]
        job.log(f"bytes: {title}")
        with testbed.patched.follow(old, BYTES_RATE_MBIT):
            patched = testbed.patched.publish(new).received_bytes
        with testbed.plain.follow(old, UNLIMITED):
            plain = testbed.plain.publish(new).received_bytes
        rsync = testbed.run_rsync(old, new).received_bytes
        figures.append(_build_bytes_figure(title, new, goal_percent, patched, plain, rsync))
    return figures


def _build_bytes_figure(
    title: str, new: Path, goal_percent: float, patched: float, plain: float, rsync: float
) -> Figure:
    """Report the bytes that each contender received, in % of the size of `new`."""
    scale = 100 / _get_size(new)
    unit = f"% ({_NO_PATCHES} {plain * scale:.3g} %; rsync -z {rsync * scale:.3g} %)"
    return Figure(f"bytes per follower: {title}", patched * scale, unit, at_most=goal_percent)


def _measure_time(
    job: BenchmarkParams, testbed: _Testbed, versions: Sequence[Path], rate_mbit: int
) -> list[Figure]:
    title = f"{FOLLOWERS} followers, {_format_rate(rate_mbit)}"
    job.log(f"time: {title}")

    def publish_next(cluster: _Cluster, sources: Iterator[Path]) -> Sample:
        return Sample(cluster.publish(next(sources)).seconds, 0.0)

    contenders = {
        name: partial(publish_next, cluster, iter(versions[1:]))
        for name, cluster in testbed.clusters.items()
    }
    with (
        testbed.patched.follow(versions[0], rate_mbit),
        # This saves time, and the warm-up round still gives these nodes a download at the rate.
        testbed.plain.follow(versions[0], UNLIMITED),
        _limit_links(testbed.plain.network, rate_mbit),
    ):
        warm_bytes = 2 * (1 + FOLLOWERS) * _get_size(versions[0])
        samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=warm_bytes)
    figures = [_build_duration_figure(title, samples, 1.1)]
    if goal := SPEEDUP_GOALS.get(rate_mbit):
        speedup = compute_speedup(samples, _PATCHES, _NO_PATCHES)
        figures.append(Figure(f"{title}: speedup", speedup, "times as fast", at_least=goal))
    return figures


def _measure_rsync_time(
    job: BenchmarkParams, testbed: _Testbed, versions: Sequence[Path], rate_mbit: int
) -> Figure:
    """Time a single run, because it takes as long as several rounds and no goal depends on it."""
    title = f"{FOLLOWERS} followers, {_format_rate(rate_mbit)}: one run of rsync -z"
    job.log(f"time: {title}")
    with _limit_links(testbed.plain.network, rate_mbit):
        return Figure(title, testbed.run_rsync(versions[0], versions[1], FOLLOWERS).seconds, "s")


def _measure_import(
    job: BenchmarkParams, testbed: _Testbed, versions: Sequence[Path]
) -> list[Figure]:
    size_bytes = _get_size(versions[0])
    unrelated = [job.directory / "unrelated" / str(number) for number in range(2 + job.runs)]
    for seed, path in enumerate(unrelated, start=100):
        write_safetensors(path, next(generate_steps(size_bytes, seed)))

    def import_next(cluster: _Cluster, sources: Iterator[Path]) -> Sample:
        return cluster.time_import(next(sources))

    figures = []
    for title, series, goal in (
        ("import of a bf16 step", versions, 1.3),
        ("import of unrelated weights", unrelated, 1.1),
    ):
        job.log(title)
        contenders = {}
        with ExitStack() as limits:
            for name, cluster in testbed.clusters.items():
                limits.enter_context(_limit_links(cluster.network, IMPORT_RATE_MBIT))
                cluster.time_import(series[0])
                contenders[name] = partial(import_next, cluster, iter(series[1:]))
            samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=4 * size_bytes)
        figures.append(_build_duration_figure(title, samples, goal))
        for cluster in testbed.clusters.values():
            cluster.delete()
    return figures


def _build_duration_figure(
    title: str, samples: Mapping[str, Sequence[Sample]], goal: float
) -> Figure:
    """Report the duration with patches relative to the duration without."""
    patched_s, plain_s = (
        median(run.seconds for run in samples[name]) for name in (_PATCHES, _NO_PATCHES)
    )
    unit = f"times as long ({patched_s:.2f} s; {_NO_PATCHES} {plain_s:.2f} s)"
    return Figure(title, compute_speedup(samples, _NO_PATCHES, _PATCHES), unit, at_most=goal)


@contextmanager
def _limit_links(network: Network, rate_mbit: int) -> Iterator[None]:
    machines = [] if rate_mbit == UNLIMITED else network.machines
    for machine in machines:
        network.limit_bandwidth(machine, rate_mbit * 1_000_000 // 8)
    yield
    for machine in machines:
        network.remove_bandwidth_limit(machine)


def _connect(node: NodeProcess) -> Cache:
    return Cache(node.home, start=False)


def _wait_for_version(followers: Sequence[NodeProcess], digest: str, started: float) -> None:
    """Wait until all followers have the version with `digest`.

    To leave the CPUs to the nodes, we poll one at a time, at intervals of 2% of the elapsed time.
    """
    for node in followers:
        with _connect(node) as cache:
            while (task := cache.pins()[0]).state != "complete" or task.digest != digest:
                elapsed_s = time.perf_counter() - started
                if elapsed_s > TIMEOUT_S:
                    raise RuntimeError(f"cannot update {node.home.name}: timed out with {task}")
                time.sleep(max(POLL_INTERVAL_S, elapsed_s / 50))


def _verify_copy(node: NodeProcess, source: Path) -> None:
    output = node.home.with_name("output")
    with _connect(node) as cache:
        cache.export(_NAME, output, local=True)
    _compare_and_remove(source, output)


def _compare_and_remove(source: Path, output: Path) -> None:
    subprocess.run(["diff", "--recursive", "--brief", source, output], check=True)
    subprocess.run(["rm", "-rf", output], check=True)


def _get_size(path: Path) -> int:
    files = path.rglob("*") if path.is_dir() else [path]
    return sum(file.stat().st_size for file in files if file.is_file())


def _format_rate(rate_mbit: int) -> str:
    return "unlimited" if rate_mbit == UNLIMITED else f"{rate_mbit} Mbit/s"
