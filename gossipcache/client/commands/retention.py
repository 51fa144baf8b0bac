"""Choose what `keep_last` deletes. The command and the library both come through `select_pruned`.

A version may displace an older one only if it can take its place. So both must be of one series,
and it counts only if all of it can be read now. A folder, up to the first slash after the prefix,
is one name.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from gossipcache.client.commands.folder_listing import is_marker, probe_holders
from gossipcache.client.commands.series import Name, Version, compute_shape, find_versions
from gossipcache.client.transport.api import ControlClient
from gossipcache.model.ids import is_sha256_cid
from gossipcache.model.results import ClusterEntry, HolderProbe
from gossipcache.model.units import format_truncated_list


class Pruning(NamedTuple):
    """What `keep_last` deletes, and a warning if it has passed over other names."""

    deleted: set[ClusterEntry]
    warnings: tuple[str, ...] = ()


def select_pruned(
    client: ControlClient, entries: Sequence[ClusterEntry], prefix: str, count: int
) -> Pruning:
    """Select the versions that `count` readable ones have displaced, and the series' empty folders.

    What cannot be read may be whole again when a machine returns, and stays. Raises `UsageError` if
    we cannot tell which names are the series.
    """
    groups = _group_entries(entries, prefix)
    # An image that was pushed by its digest is no version of a tag. Nor is an empty folder, which
    # a save that was interrupted leaves behind.
    content = _group_entries(filter(_is_content, entries), prefix)
    versions = find_versions(content, prefix, count)
    series = {name for version in versions for name in version.names}

    pruned = []
    if len(versions) > count:  # Otherwise all of them stay, and we need not wait for any machine.
        files = {
            version: [entry for name in version.names for entry in content[name]]
            for version in versions
        }
        probe = probe_holders(client, [entry for name in series for entry in content[name]])
        readable = {version: own for version, own in files.items() if _is_readable(own, probe)}
        pruned = [name for version in _select_displaced(readable, count) for name in version.names]
    shapes = {compute_shape(name, prefix) for name, _ in series} - {None}
    empty = groups.keys() - content.keys()
    pruned += [name for name in empty if compute_shape(name[0], prefix) in shapes]

    spared = {name for name in pruned if any(map(_is_image_by_digest, groups[name]))}
    deleted = {entry for name in pruned if name not in spared for entry in groups[name]}
    others = sorted({repr(name) for name, _ in content.keys() - series})
    if not others:
        return Pruning(deleted)
    return Pruning(deleted, (f"kept what is not of the series: {format_truncated_list(others)}",))


def _select_displaced(versions: dict[Version, list[ClusterEntry]], count: int) -> set[Version]:
    """Return the versions that are among the `count` newest neither by time nor by number.

    A copy of a run has new times, in any order. A run that was rewound has low numbers again.
    """
    by_time = sorted(versions, key=lambda one: max(entry.last_change for entry in versions[one]))
    numbered = (version for version in by_time if version.number)
    by_number = sorted(numbered, key=lambda version: version.number)
    return set(by_time[:-count]).difference(by_number[-count:])


def _group_entries(entries: Iterable[ClusterEntry], prefix: str) -> dict[Name, list[ClusterEntry]]:
    groups: defaultdict[Name, list[ClusterEntry]] = defaultdict(list)
    for entry in entries:
        end = entry.name.find("/", len(prefix))
        key = (entry.name, entry.tag) if end < 0 else (entry.name[: end + 1], "")
        groups[key].append(entry)
    return dict(groups)


def _is_content(entry: ClusterEntry) -> bool:
    return not (_is_image_by_digest(entry) or is_marker(entry))


def _is_image_by_digest(entry: ClusterEntry) -> bool:
    return entry.kind == "index" and is_sha256_cid(entry.tag)


def _is_readable(entries: Iterable[ClusterEntry], probe: HolderProbe) -> bool:
    """Return whether each file has a holder that has just answered. An empty file needs none."""
    unproven = {*probe.unreachable, *probe.doubtful}
    return all(
        any(holder.node not in unproven for holder in entry.holders)
        for entry in entries
        if entry.size or entry.kind != "file"
    )
