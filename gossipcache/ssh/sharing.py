"""Find out afterwards which hosts could not pass data to each other."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

from gossipcache.model.ids import derive_node_id
from gossipcache.ssh.messages import Done
from gossipcache.ssh.parts import Part

MIN_REPEATED_BYTES = 8 * 2**20
"""A smaller download may be over before its hosts have found each other."""


class HostTraffic:
    """What the temporary node of one host has downloaded, and from whom."""

    def __init__(self, host: str, public_key: bytes) -> None:
        self.host = host
        self.node = derive_node_id(public_key).hex()
        self.port = 0
        self.parents: set[str] = set()
        self.part_sizes: dict[str, int] = {}

    def record_download(self, parts: Iterable[Part], done: Done) -> None:
        self.port, self.parents = done.port, set(done.parents)
        # What it had already says nothing about the network.
        for part in parts:
            if part.blob.name in done.fresh_parts:
                self.part_sizes[part.blob.name] = part.blob.content.size()


def find_separated_hosts(hosts: Sequence[HostTraffic]) -> dict[str, int]:
    """Return the port of each host that needed the same parts as one that it never heard from.

    Data that has passed through other hosts counts as heard.
    """
    groups = {host.node: {host.node} for host in hosts}
    for host in hosts:
        for parent in host.parents & groups.keys():
            merged = groups[host.node] | groups[parent]
            groups.update(dict.fromkeys(merged, merged))
    downloaders: defaultdict[str, list[HostTraffic]] = defaultdict(list)
    for host in hosts:
        for name in host.part_sizes:
            downloaders[name].append(host)
    separated: set[HostTraffic] = set()
    repeated_bytes = 0
    for name, (first, *others) in downloaders.items():
        if any(other.node not in groups[first.node] for other in others):
            separated.update((first, *others))
            repeated_bytes += first.part_sizes[name]
    if repeated_bytes < MIN_REPEATED_BYTES:
        return {}
    return {host.host: host.port for host in hosts if host in separated}
