"""Choose what `keep_last` keeps. The command and the library both come through `select_kept`.

It counts *items*: each tag of a name, and each folder up to the first slash after the prefix. An
item may displace an older one only if it can take its place. So the items must be of one series,
and one counts only if all of it can be read now.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath

from gossipcache.client.commands.folder_listing import is_marker, probe_holders
from gossipcache.client.commands.series import compute_shape, find_stem, is_series
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import UsageError
from gossipcache.model.ids import is_sha256_cid
from gossipcache.model.results import ClusterEntry, HolderProbe
from gossipcache.model.units import format_truncated_list


@dataclass(frozen=True)
class _Item:
    """What `keep_last` keeps or deletes as a whole."""

    name: str
    """That of a folder ends with a slash."""
    entries: list[ClusterEntry]

    @property
    def content(self) -> list[ClusterEntry]:
        """The entries that make it a version of something.

        An image that was pushed by its digest is no version of a tag. Nor is an empty folder, which
        a save that was interrupted leaves behind.
        """
        return [
            entry for entry in self.entries if not (_is_image_by_digest(entry) or is_marker(entry))
        ]

    @property
    def is_folder(self) -> bool:
        return self.name.endswith("/")

    @property
    def label(self) -> str:
        """The last component of the name."""
        return self.name.removesuffix("/").rpartition("/")[2]


def select_kept(
    client: ControlClient, entries: Sequence[ClusterEntry], prefix: str, count: int
) -> set[ClusterEntry]:
    """Return the entries of the `count` newest items that can be read, and of all that cannot.

    Those may be whole again when a machine returns. A folder is as new as its newest entry.
    Raises `UsageError` if the items are plainly not of one series.
    """
    if not count:
        return set()
    items = _group_entries(entries, prefix)
    versions = [item for item in items if item.content]
    if not _is_one_series(versions):
        raise _make_mixed_error(versions, prefix, count)
    if len(versions) > count:  # Otherwise all of them stay, and we need not wait for any machine.
        probe = probe_holders(client, entries)
        readable = [item for item in versions if _is_readable(item, probe)]
        readable.sort(key=lambda item: max(entry.last_change for entry in item.content))
        displaced = readable[:-count]
    else:
        displaced = []
    empty = [item for item in items if all(map(is_marker, item.entries))]
    deleted = [
        item for item in displaced + empty if not any(map(_is_image_by_digest, item.entries))
    ]
    return set(entries).difference(*(item.entries for item in deleted))


def _group_entries(entries: Iterable[ClusterEntry], prefix: str) -> list[_Item]:
    groups: defaultdict[tuple[str, str], list[ClusterEntry]] = defaultdict(list)
    for entry in entries:
        end = entry.name.find("/", len(prefix))
        key = (entry.name, entry.tag) if end < 0 else (entry.name[: end + 1], "")
        groups[key].append(entry)
    return [_Item(name, members) for (name, _), members in groups.items()]


def _is_image_by_digest(entry: ClusterEntry) -> bool:
    return entry.kind == "index" and is_sha256_cid(entry.tag)


def _is_readable(item: _Item, probe: HolderProbe) -> bool:
    """Return whether each file has a holder that has just answered. An empty file needs none."""
    unproven = {*probe.unreachable, *probe.doubtful}
    return all(
        any(holder.node not in unproven for holder in entry.holders)
        for entry in item.content
        if entry.size or entry.kind != "file"
    )


def _is_one_series(items: Collection[_Item]) -> bool:
    labels = {item.label for item in items}
    if is_series(labels):
        return True
    is_numbered = any(compute_shape(label) != label for label in labels)
    return not is_numbered and _are_alike(items)


def _are_alike(items: Collection[_Item]) -> bool:
    """Return whether items with mere words as names, such as branches, hold one kind of thing."""
    if all(item.is_folder for item in items):
        paths = [[entry.name.removeprefix(item.name) for entry in item.content] for item in items]
        # With `step-1/` inside them, they are `checkpoints/` and `logs/`, and not two branches.
        subfolders = {path.rpartition("/")[0] for files in paths for path in files}
        if any(compute_shape(folder) != folder for folder in subfolders):
            return False
        return len({frozenset(map(compute_shape, files)) for files in paths}) == 1
    # The tags of a name are a series of their own.
    if any(item.is_folder or item.entries[0].tag for item in items):
        return False
    kinds = {(item.entries[0].kind, PurePosixPath(item.label).suffix) for item in items}
    return len(kinds) == 1 and kinds != {("file", "")}


def _make_mixed_error(items: Sequence[_Item], prefix: str, count: int) -> UsageError:
    examples = {compute_shape(item.label): repr(item.name) for item in items}
    better = _find_series_prefix([entry for item in items for entry in item.content], prefix)
    if better is None:
        start = f"{prefix[: prefix.rfind('/') + 1]}step-"
        hint = (
            f"no prefix selects only a series; give each version one folder, like '{start}1/',"
            f" and use {start!r} as the prefix"
        )
    else:
        hint = f"use a prefix that selects one series, such as {better!r}"
    return UsageError(
        f"cannot keep the last {count} under {prefix!r}:"
        f" {format_truncated_list(sorted(examples.values()))} are not of one series",
        hint,
    )


def _find_series_prefix(entries: Sequence[ClusterEntry], prefix: str) -> str | None:
    """Return the prefix of the main series among `entries`, unless it selects other things too."""
    by_stem: defaultdict[str, list[ClusterEntry]] = defaultdict(list)
    folder_end = prefix.rfind("/") + 1
    for entry in entries:
        stem = find_stem(entry.name[folder_end:])
        if stem is not None:
            by_stem[max(prefix, entry.name[:folder_end] + stem, key=len)].append(entry)
        elif entry.tag:
            by_stem[entry.name].append(entry)

    def rank(stem: str) -> tuple[bool, int]:
        members = by_stem[stem]
        return len(_group_entries(members, stem)) > 1, sum(entry.size for entry in members)

    best = max(by_stem, key=rank, default=prefix)
    selected = [entry for entry in entries if entry.name.startswith(best)]
    return best if _is_one_series(_group_entries(selected, best)) else None
