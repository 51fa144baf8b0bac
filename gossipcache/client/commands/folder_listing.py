"""Find the entries of a folder."""

from collections.abc import Iterable

from msgspec import Struct, msgpack
from msgspec.structs import replace
lazy from blake3 import blake3

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import UsageError
from gossipcache.model.ids import encode_task_name
from gossipcache.model.results import ClusterEntry, HolderProbe
from gossipcache.requests import ProbeRequest, TaskQuery


class Folder(Struct, frozen=True):
    """A folder, as one complete listing has found it."""

    task: TaskQuery
    """The prefix, which ends with a slash, and the tag."""
    entries: tuple[ClusterEntry, ...]
    """Sorted by name."""
    is_degraded: bool
    """Whether offline machines may have provisional writes. No other write is missing."""

    @property
    def files(self) -> list[ClusterEntry]:
        """The entries that are no markers. An imported directory is one of them."""
        return [entry for entry in self.entries if not is_marker(entry)]

    @property
    def size(self) -> int:
        return sum(entry.size for entry in self.entries)

    def compute_digest(self) -> str:
        """Return a hash of the names and the digests of the entries."""
        versions = [(entry.name, entry.digest) for entry in self.entries]
        return f"folder:{blake3(msgpack.encode(versions)).hexdigest()}"

    def get_path(self, entry: ClusterEntry) -> str:
        """Return the rest of an entry's name. Any member may have chosen that text."""
        return entry.name[len(self.task.cid) :]

    def build_query(self, entry: ClusterEntry) -> TaskQuery:
        return replace(self.task, cid=entry.name)


def is_marker(entry: ClusterEntry) -> bool:
    """Return whether an entry only says that a folder exists, as S3 clients write one."""
    return entry.name.endswith("/") and entry.kind == "file" and not entry.size


def list_folder(client: ControlClient, task: TaskQuery) -> Folder:
    """List the folder `task`, which may be empty. Raises `TimedOut` rather than miss an entry."""
    encode_task_name(task.cid, task.tag)  # A tag of None would select every tag.
    found = client.list_cluster_tasks(
        task.cid, tag=task.tag, strict=True, consistent=task.consistent
    )
    return Folder(task, found.entries, found.degraded)


def probe_holders(client: ControlClient, entries: Iterable[ClusterEntry]) -> HolderProbe:
    """Probe each holder once. One that has just died is listed until gossip has noticed."""
    nodes = sorted({holder.node for entry in entries for holder in entry.holders})
    return client.send(ProbeRequest(tuple(nodes)))


def omit_unreachable(entry: ClusterEntry, probe: HolderProbe) -> ClusterEntry:
    """Return `entry` without its unreachable holders. Those beyond the first eight still count."""
    holders = tuple(holder for holder in entry.holders if holder.node not in probe.unreachable)
    unreachable_count = len(entry.holders) - len(holders)
    return replace(entry, holders=holders, copies=entry.copies - unreachable_count)


def check_unconstrained(task: TaskQuery) -> None:
    """Raise `UsageError` if the query for a folder asks for what only an entry has."""
    for option in ("digest", "publisher", "version"):
        if getattr(task, option) is not None:
            raise UsageError(
                f"cannot select the {option} of {task.display_name}: it is a folder, and each of"
                " its files has its own",
                f"omit `{option}`, or name one of the files",
            )
