"""Find out afterwards which hosts could not pass data to each other."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from gossipcache.ssh.messages.common import Done

MAX_USUAL_COPIES = 1.3


@dataclass(eq=False)
class HostTraffic:
    """The temporary node of one host, and its report of the download."""

    host: str
    node_id: str
    done: Done = field(default_factory=Done)


def find_separated_hosts(hosts: Sequence[HostTraffic], source_bytes: int) -> dict[str, int]:
    """Return the port of each host that could not connect to another, and of that other one.

    There are no such hosts unless the source has sent far more than one copy, because the data
    may have passed through a third host.
    """
    part_bytes: Counter[str] = Counter()
    for host in hosts:
        part_bytes |= Counter(host.done.part_bytes)  # The union keeps the larger count.
    if source_bytes < MAX_USUAL_COPIES * part_bytes.total():
        return {}
    # A host that has failed is unreachable for another reason.
    finished = {host.node_id: host for host in hosts if host.done.port}
    separated: set[HostTraffic] = set()
    for host in hosts:
        for node_id in host.done.unreached & finished.keys():
            separated.update((host, finished[node_id]))
    return {host.host: host.done.port for host in hosts if host in separated}
