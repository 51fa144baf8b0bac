"""From one machine to others: gossipcache beside https, http, scp, rsync and libtorrent.

Network namespaces play the machines, so every byte crosses a network interface, and whatever
encrypts between machines encrypts here.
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
LINK = "export --link"
PLAIN = "unencrypted export --link"
DISK = "the disk alone: write and sync"
PEAK_MIB = 130.0
"""The most memory that a node may use, whatever the size of the file."""
PIECE_BYTES = 4 * MIB
CROWD = 20
CROWD_BYTES_PER_S = 5_000_000
"""40 Mbit/s each way: so the network is the limit, not two processors that run 21 nodes."""


def two_hosts(job: Job) -> Report:
    """One file from one machine to another, beside six rivals."""
    file = job.folder / "file"
    make_file(file, job.size_bytes)
    with ExitStack() as stack:
        enter = stack.enter_context
        giver, taker = enter(network_of(job.folder, 2)).machines
        encrypted = enter(gossipcache(file, job.folder / "on", [giver, taker]))
        plain = enter(gossipcache(file, job.folder / "off", [giver, taker], encrypted=False))
        samples = interleave(
            {
                LINK: partial(encrypted, "--link"),
                EXPORT: encrypted,
                PLAIN: partial(plain, "--link"),
                **enter(web(file, job.folder / "web", giver, taker)),
                **enter(ssh(file, job.folder / "ssh", giver, taker)),
                "libtorrent": enter(libtorrent(file, job.folder / "torrent", [giver, taker])),
                DISK: partial(disk, job.folder / "written", job.size_bytes),
            },
            job.runs,
            job.say,
        )
    figures = [
        _ratio(samples, LINK, "https + curl", 1.0),
        _ratio(samples, LINK, "scp", 2.5),
        _ratio(samples, PLAIN, "http + curl", 1.0),
        _ratio(samples, PLAIN, "libtorrent", 2.0),
        _ratio(samples, EXPORT, LINK, 0.7),
        _peak(samples, [LINK, EXPORT, PLAIN]),
    ]
    return Report(figures, summarise(samples, job.size_bytes))


def one_to_four(job: Job) -> Report:
    """One file from one machine to four others at once, beside libtorrent.

    The rate is that of all takers together.
    """
    file = job.folder / "file"
    make_file(file, job.size_bytes)
    with ExitStack() as stack:
        enter = stack.enter_context
        machines = enter(network_of(job.folder, 5)).machines
        encrypted = enter(gossipcache(file, job.folder / "on", machines))
        plain = enter(gossipcache(file, job.folder / "off", machines, encrypted=False))
        samples = interleave(
            {
                LINK: partial(encrypted, "--link"),
                PLAIN: partial(plain, "--link"),
                "libtorrent": enter(libtorrent(file, job.folder / "torrent", machines)),
                DISK: partial(disk, job.folder / "written", 4 * job.size_bytes),
            },
            job.runs,
            job.say,
        )
    figures = [
        _ratio(samples, LINK, "libtorrent", 2.0),
        _ratio(samples, PLAIN, "libtorrent", 2.0),
        _peak(samples, [LINK, PLAIN]),
    ]
    return Report(figures, summarise(samples, 4 * job.size_bytes))


def one_to_twenty(job: Job) -> Report:
    """One file from one machine to twenty others at once, each with a link of 40 Mbit/s.

    The bound is the time that the best way to spread the file needs.
    """
    file = job.folder / "file"
    make_file(file, job.size_bytes)
    copies = []
    with ExitStack() as stack:
        network = stack.enter_context(network_of(job.folder, 1 + CROWD))
        giver = network.machines[0]
        export = stack.enter_context(gossipcache(file, job.folder / "on", network.machines))
        for machine in network.machines:
            network.limit(machine, CROWD_BYTES_PER_S)

        def run() -> Sample:
            sent_before_bytes = _sent_bytes(giver)
            sample = export("--link")
            copies.append((_sent_bytes(giver) - sent_before_bytes) / job.size_bytes)
            return sample

        samples = interleave({LINK: run}, job.runs, job.say)
    # The first piece reaches all after log2 of the machines steps; the others follow in line.
    pieces = math.ceil(job.size_bytes / PIECE_BYTES)
    steps = pieces + math.ceil(math.log2(1 + CROWD)) - 1
    bound_s = steps / pieces * job.size_bytes / CROWD_BYTES_PER_S
    last_s = median(sample.seconds for sample in samples[LINK])
    figures = [
        Figure("until the last has the file", last_s, "s"),
        Figure("the bound", bound_s, "s"),
        Figure("times the bound", last_s / bound_s),
        Figure("copies that the giver sent", median(copies)),
        _peak(samples, [LINK]),
    ]
    return Report(figures, summarise(samples, CROWD * job.size_bytes))


def _ratio(
    samples: Mapping[str, Sequence[Sample]], ours: str, theirs: str, at_least: float
) -> Figure:
    return Figure(f"{ours} to {theirs}", ratio(samples, ours, theirs), "times", at_least=at_least)


def _peak(samples: Mapping[str, Sequence[Sample]], ours: Sequence[str]) -> Figure:
    peak_mib = max(max(run.up_mib, run.down_mib) for name in ours for run in samples[name])
    return Figure("peak memory of a node", peak_mib, "MiB", at_most=PEAK_MIB)


def _sent_bytes(machine: Machine) -> int:
    """What left the network interface of a machine so far."""
    (line,) = (
        line for line in machine.run("cat", "/proc/net/dev").stdout.splitlines() if "eth0" in line
    )
    return int(line.partition(":")[2].split()[8])
