"""Find out afterwards which hosts could not pass data to each other."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from gossipcache.ssh.messages import Done

MIN_EXTRA_BYTES = 8 * 2**20
"""A smaller download may be over before its hosts have found each other."""
MAX_USUAL_COPIES = 1.3


@dataclass(eq=False)
class HostTraffic:
    """The temporary node of one host, and its report of what it has downloaded from whom."""

    host: str
    node_id: str
    done: Done = field(default_factory=Done)


def find_separated_hosts(hosts: Sequence[HostTraffic], source_bytes: int) -> dict[str, int]:
    """Return the port of each host that needed the same parts as one that it never heard from.

    Data that has passed through other hosts counts as heard. There are no such hosts unless the
    source has sent far more than one copy.
    """
    groups = {host.node_id: {host.node_id} for host in hosts}
    downloaders: defaultdict[str, list[HostTraffic]] = defaultdict(list)
    for host in hosts:
        for parent in host.done.parents & groups.keys():
            merged = groups[host.node_id] | groups[parent]
            groups.update(dict.fromkeys(merged, merged))
        for name in host.done.part_bytes:
            downloaders[name].append(host)
    separated: set[HostTraffic] = set()
    copy_bytes = 0
    for name, sharers in downloaders.items():
        copy_bytes += max(host.done.part_bytes[name] for host in sharers)
        if any(host.node_id not in groups[sharers[0].node_id] for host in sharers):
            separated.update(sharers)
    if source_bytes < max(MAX_USUAL_COPIES * copy_bytes, copy_bytes + MIN_EXTRA_BYTES):
        return {}
    return {host.host: host.done.port for host in hosts if host in separated}
