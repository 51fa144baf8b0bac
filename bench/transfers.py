"""Compare transfers between machines with HTTPS, HTTP, scp, rsync and libtorrent.

The machines are network namespaces, so traffic crosses a network interface and is encrypted as it
would be between real hosts.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from statistics import median

from bench.contenders import disk, gossipcache, libtorrent, ssh, web
from bench.measure import MIB, Sample, interleave, make_file, ratio, summarise
from bench.netns import Machine, network_of
from bench.report import Figure, Job, Report

EXPORT = "export"
IMPORT_EXPORT = "import + export"
LINK = "export --link"
PLAIN = "unencrypted export --link"
DISK = "disk write and sync"
PEAK_MIB = 130.0
"""Memory goal for a node, independent of the file size."""
PIECE_BYTES = 4 * MIB
CROWD = 20
CROWD_BYTES_PER_S = 5_000_000
"""40 Mbit/s each way, so that the network is the bottleneck even with 21 nodes on two CPUs."""


def two_hosts(job: Job) -> Report:
    """Transfer a file between two machines and compare with six other tools."""
    file = job.directory / "file"
    make_file(file, job.size_bytes)
    with ExitStack() as stack:
        enter = stack.enter_context
        sender, receiver = enter(network_of(job.directory, 2)).machines
        encrypted = enter(gossipcache(file, job.directory / "on", [sender, receiver]))
        plain = enter(gossipcache(file, job.directory / "off", [sender, receiver], encrypted=False))
        samples = interleave(
            {
                LINK: partial(encrypted, "--link"),
                EXPORT: encrypted,
                IMPORT_EXPORT: partial(encrypted, include_import=True),
                PLAIN: partial(plain, "--link"),
                **enter(web(file, job.directory / "web", sender, receiver)),
                **enter(ssh(file, job.directory / "ssh", sender, receiver)),
                "libtorrent": enter(
                    libtorrent(file, job.directory / "torrent", [sender, receiver])
                ),
                DISK: partial(disk, job.directory / "written", job.size_bytes),
            },
            job.runs,
            job.log,
        )
    figures = [
        _ratio(samples, LINK, "https + curl", 1.0),
        _ratio(samples, IMPORT_EXPORT, "rsync", 1.0),
        _ratio(samples, LINK, "scp", 2.5),
        _ratio(samples, PLAIN, "http + curl", 1.0),
        _ratio(samples, PLAIN, "libtorrent", 2.0),
        _ratio(samples, EXPORT, LINK, 0.7),
        _peak(samples, [LINK, EXPORT, PLAIN]),
    ]
    return Report(figures, summarise(samples, job.size_bytes))


def one_to_four(job: Job) -> Report:
    """Transfer a file to four machines concurrently and compare with libtorrent.

    The rate is the aggregate over all receivers.
    """
    file = job.directory / "file"
    make_file(file, job.size_bytes)
    with ExitStack() as stack:
        enter = stack.enter_context
        machines = enter(network_of(job.directory, 5)).machines
        encrypted = enter(gossipcache(file, job.directory / "on", machines))
        plain = enter(gossipcache(file, job.directory / "off", machines, encrypted=False))
        samples = interleave(
            {
                LINK: partial(encrypted, "--link"),
                PLAIN: partial(plain, "--link"),
                "libtorrent": enter(libtorrent(file, job.directory / "torrent", machines)),
                DISK: partial(disk, job.directory / "written", 4 * job.size_bytes),
            },
            job.runs,
            job.log,
        )
    figures = [
        _ratio(samples, LINK, "libtorrent", 2.0),
        _ratio(samples, PLAIN, "libtorrent", 2.0),
        _peak(samples, [LINK, PLAIN]),
    ]
    return Report(figures, summarise(samples, 4 * job.size_bytes))


def one_to_twenty(job: Job) -> Report:
    """Transfer a file to twenty machines over 40 Mbit/s links and compare with the lower bound."""
    file = job.directory / "file"
    make_file(file, job.size_bytes)
    copies = []
    with ExitStack() as stack:
        network = stack.enter_context(network_of(job.directory, 1 + CROWD))
        sender = network.machines[0]
        export = stack.enter_context(gossipcache(file, job.directory / "on", network.machines))
        for machine in network.machines:
            network.limit(machine, CROWD_BYTES_PER_S)

        def run() -> Sample:
            sent_before_bytes = _sent_bytes(sender)
            sample = export("--link")
            copies.append((_sent_bytes(sender) - sent_before_bytes) / job.size_bytes)
            return sample

        samples = interleave({LINK: run}, job.runs, job.log)
    # An optimal broadcast delivers the first piece in log2(machines) steps and pipelines the rest.
    pieces = math.ceil(job.size_bytes / PIECE_BYTES)
    steps = pieces + math.ceil(math.log2(1 + CROWD)) - 1
    bound_s = steps / pieces * job.size_bytes / CROWD_BYTES_PER_S
    last_s = median(sample.seconds for sample in samples[LINK])
    figures = [
        Figure("completion time", last_s, "s"),
        Figure("lower bound", bound_s, "s"),
        Figure("completion time vs lower bound", last_s / bound_s, "times"),
        Figure("copies sent by the source", median(copies)),
        _peak(samples, [LINK]),
    ]
    return Report(figures, summarise(samples, CROWD * job.size_bytes))


def _ratio(
    samples: Mapping[str, Sequence[Sample]], ours: str, theirs: str, at_least: float
) -> Figure:
    return Figure(f"{ours} vs {theirs}", ratio(samples, ours, theirs), "times", at_least=at_least)


def _peak(samples: Mapping[str, Sequence[Sample]], ours: Sequence[str]) -> Figure:
    peak_mib = max(max(run.up_mib, run.down_mib) for name in ours for run in samples[name])
    return Figure("peak memory of a node", peak_mib, "MiB", at_most=PEAK_MIB)


def _sent_bytes(machine: Machine) -> int:
    """Return the number of bytes that the machine's network interface has transmitted."""
    (line,) = (
        line for line in machine.run("cat", "/proc/net/dev").stdout.splitlines() if "eth0" in line
    )
    return int(line.partition(":")[2].split()[8])
