"""Compare transfers between machines with HTTPS, HTTP, scp, rsync and libtorrent.

The machines are network namespaces, so traffic crosses a network interface and is encrypted as it
would be between real hosts.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median

from bench.contenders import (
    start_gossipcache,
    start_libtorrent,
    start_nginx,
    start_sshd,
    time_disk_write,
)
from bench.everyday import create_testbed
from bench.measure import (
    Sample,
    compute_speedup,
    run_interleaved,
    summarize_samples,
    write_random_file,
)
from bench.netns import create_network
from bench.report import BenchmarkParams, Figure, Report, build_memory_figure
from gossipcache.protocol.blob import LEAF_BYTES, choose_piece_size

EXPORT_LABEL = "export"
LINKED_EXPORT_LABEL = "export --link"
UNENCRYPTED_EXPORT_LABEL = "unencrypted export --link"
DISK_BASELINE_LABEL = "disk write and sync"
BROADCAST_RECEIVERS = 20
BROADCAST_LINK_BYTES_PER_S = 5_000_000
"""40 Mbit/s each way, so that the network is the bottleneck even with 21 nodes on two CPUs."""
CHAIN_RECEIVERS = 8
CHAIN_LINK_BYTES_PER_S = 12_500_000
CHAIN_LABEL = "chained tar over SSH"
TCP_PAYLOAD_FRACTION = 1448 / 1514
"""The rate limit also counts the Ethernet, IP and TCP headers of each packet."""


def measure_two_hosts(job: BenchmarkParams) -> Report:
    """Transfer a file between two machines and compare with six other tools."""
    file = job.directory / "file"
    write_random_file(file, job.size_bytes)
    with ExitStack() as stack:
        enter = stack.enter_context
        sender, receiver = enter(create_network(job.directory, 2)).machines
        encrypted = enter(start_gossipcache(file, job.directory / "on", [sender, receiver]))
        plain = enter(
            start_gossipcache(file, job.directory / "off", [sender, receiver], encrypted=False)
        )
        samples = run_interleaved(
            {
                LINKED_EXPORT_LABEL: partial(encrypted, "--link"),
                EXPORT_LABEL: encrypted,
                UNENCRYPTED_EXPORT_LABEL: partial(plain, "--link"),
                **enter(start_nginx(file, job.directory / "web", sender, receiver)),
                **enter(start_sshd(file, job.directory / "ssh", sender, receiver)),
                "libtorrent": enter(
                    start_libtorrent(file, job.directory / "torrent", [sender, receiver])
                ),
                DISK_BASELINE_LABEL: partial(
                    time_disk_write, job.directory / "written", job.size_bytes
                ),
            },
            job.runs,
            job.log,
            warm_bytes=4 * job.size_bytes,
        )
    figures = [
        _build_speedup_figure(samples, LINKED_EXPORT_LABEL, "https + curl", 1.1),
        _build_speedup_figure(samples, LINKED_EXPORT_LABEL, "scp", 2.5),
        _build_speedup_figure(samples, UNENCRYPTED_EXPORT_LABEL, "http + curl", 1.0),
        _build_speedup_figure(samples, UNENCRYPTED_EXPORT_LABEL, "libtorrent", 2.0),
        _build_speedup_figure(samples, EXPORT_LABEL, LINKED_EXPORT_LABEL, 0.9),
        build_memory_figure(samples, [LINKED_EXPORT_LABEL, EXPORT_LABEL, UNENCRYPTED_EXPORT_LABEL]),
    ]
    return Report(figures, summarize_samples(samples, job.size_bytes))


def measure_one_to_four(job: BenchmarkParams) -> Report:
    """Transfer a file to four machines concurrently and compare with libtorrent.

    The rate is the aggregate over all receivers.
    """
    file = job.directory / "file"
    write_random_file(file, job.size_bytes)
    with ExitStack() as stack:
        enter = stack.enter_context
        machines = enter(create_network(job.directory, 5)).machines
        encrypted = enter(start_gossipcache(file, job.directory / "on", machines))
        plain = enter(start_gossipcache(file, job.directory / "off", machines, encrypted=False))
        samples = run_interleaved(
            {
                LINKED_EXPORT_LABEL: partial(encrypted, "--link"),
                UNENCRYPTED_EXPORT_LABEL: partial(plain, "--link"),
                "libtorrent": enter(start_libtorrent(file, job.directory / "torrent", machines)),
                DISK_BASELINE_LABEL: partial(
                    time_disk_write, job.directory / "written", 4 * job.size_bytes
                ),
            },
            job.runs,
            job.log,
        )
    figures = [
        _build_speedup_figure(samples, LINKED_EXPORT_LABEL, "libtorrent", 2.0),
        _build_speedup_figure(samples, UNENCRYPTED_EXPORT_LABEL, "libtorrent", 2.0),
        build_memory_figure(samples, [LINKED_EXPORT_LABEL, UNENCRYPTED_EXPORT_LABEL]),
    ]
    return Report(figures, summarize_samples(samples, 4 * job.size_bytes))


def measure_one_to_eight(job: BenchmarkParams) -> Report:
    """Import and export a file on eight machines at 100 Mbit/s, and compare with `tar | ssh`."""
    file = job.directory / "file"
    write_random_file(file, job.size_bytes)
    ours, copies = "import + export", []
    with create_testbed(job.directory / "nine", CHAIN_RECEIVERS) as testbed:
        network = testbed.network
        for machine in network.machines:
            network.limit_bandwidth(machine, CHAIN_LINK_BYTES_PER_S)

        def run(source: Path) -> Sample:
            sent_before_bytes = network.machines[0].read_traffic().sent_bytes
            sample = testbed.time_import_and_export(source)
            sent_bytes = network.machines[0].read_traffic().sent_bytes - sent_before_bytes
            copies.append(sent_bytes / job.size_bytes)
            return sample

        contenders = {
            ours: testbed.reset_after(run, file),
            CHAIN_LABEL: testbed.reset_after(testbed.time_tar_chain, file),
        }
        # The links set the pace, so a round of warming up would change nothing.
        samples = run_interleaved(contenders, job.runs, job.log, warm_up=False)
    rate = round(CHAIN_LINK_BYTES_PER_S * TCP_PAYLOAD_FRACTION)
    bound_s = compute_min_broadcast_s(1 + CHAIN_RECEIVERS, job.size_bytes, rate)
    chain_ratio = 1 / compute_speedup(samples, ours, CHAIN_LABEL)
    figures = [
        *(Figure(name, median(run.seconds for run in runs), "s") for name, runs in samples.items()),
        Figure("lower bound", bound_s, "s"),
        Figure("duration against the chain", chain_ratio, "times", at_most=1.10),
        Figure("copies sent by the source", median(copies)),
    ]
    return Report(figures)


def measure_one_to_twenty(job: BenchmarkParams) -> Report:
    """Transfer a file to twenty machines over 40 Mbit/s links and compare with the lower bound."""
    file = job.directory / "file"
    write_random_file(file, job.size_bytes)
    copies = []
    with ExitStack() as stack:
        network = stack.enter_context(create_network(job.directory, 1 + BROADCAST_RECEIVERS))
        sender = network.machines[0]
        export = stack.enter_context(
            start_gossipcache(file, job.directory / "on", network.machines)
        )
        for machine in network.machines:
            network.limit_bandwidth(machine, BROADCAST_LINK_BYTES_PER_S)

        def run() -> Sample:
            sent_before_bytes = sender.read_traffic().sent_bytes
            sample = export("--link")
            sent_bytes = sender.read_traffic().sent_bytes - sent_before_bytes
            copies.append(sent_bytes / job.size_bytes)
            return sample

        samples = run_interleaved({LINKED_EXPORT_LABEL: run}, job.runs, job.log)
    rate = round(BROADCAST_LINK_BYTES_PER_S * TCP_PAYLOAD_FRACTION)
    bound_s = compute_min_broadcast_s(1 + BROADCAST_RECEIVERS, job.size_bytes, rate)
    last_s = median(sample.seconds for sample in samples[LINKED_EXPORT_LABEL])
    figures = [
        Figure("completion time", last_s, "s"),
        Figure("lower bound", bound_s, "s"),
        Figure("completion time vs lower bound", last_s / bound_s, "times", at_most=1.2),
        Figure("copies sent by the source", median(copies)),
        build_memory_figure(samples, [LINKED_EXPORT_LABEL]),
    ]
    return Report(figures, summarize_samples(samples, BROADCAST_RECEIVERS * job.size_bytes))


def _build_speedup_figure(
    samples: Mapping[str, Sequence[Sample]], ours: str, theirs: str, at_least: float
) -> Figure:
    return Figure(
        f"{ours} vs {theirs}", compute_speedup(samples, ours, theirs), "times", at_least=at_least
    )


def compute_min_broadcast_s(nodes: int, size_bytes: int, rate_bytes_s: float) -> float:
    """Return the lower bound on a broadcast's duration, from Mundinger, Weber and Weiss (2008).

    It assumes that each node uploads one piece while it downloads another.
    """
    pieces = math.ceil(size_bytes / choose_piece_size(size_bytes, LEAF_BYTES))
    overhead = 1 + (math.ceil(math.log2(nodes)) - 1) / pieces
    return overhead * size_bytes / rate_bytes_s
