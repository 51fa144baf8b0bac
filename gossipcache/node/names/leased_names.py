"""Resolve names and paths from the catalog alone, while read leases vouch for it."""

from collections.abc import Sequence
from dataclasses import dataclass

from gossipcache.dht.records.read_leases.holder import LeaseHolder
from gossipcache.model.ids import derive_task_id, list_parent_names
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference


@dataclass(slots=True)
class KnownPath:
    """What this node last knew a path to mean, which may be out of date."""

    path: str
    tag: str
    name: str
    """The path itself, or the directory that encloses it."""
    reference: Reference | None
    """The content of `name`, or None if the path is unknown."""
    passed: list[tuple[str, Reference | None]]
    """The longer names that the path does not resolve to, each with its content, if any."""

    @property
    def is_name(self) -> bool:
        return not self.passed

    @property
    def is_in_directory(self) -> bool:
        return self.reference is not None and not self.is_name


def find_known_path(catalog: Catalog, path: str, parents: Sequence[str], tag: str) -> KnownPath:
    """Look up `path` in the catalog as a name, or else in the first directory among `parents`."""
    passed: list[tuple[str, Reference | None]] = []
    for name in (path, *parents):
        current = catalog.find_current(derive_task_id(name, tag))
        if current is not None and (not passed or current.signed.manifest.kind == "tree"):
            return KnownPath(path, tag, name, current, passed)
        passed.append((name, current))
    return KnownPath(path, tag, path, None, passed)


@dataclass
class LeasedNames:
    """The part of name resolution that needs no network."""

    holder: LeaseHolder
    catalog: Catalog

    def count_read(self, known: KnownPath) -> None:
        """Count one read towards the leases that could cover it."""
        if known.is_name:
            self.holder.count_read((known.path, *list_parent_names(known.path)))
        elif known.is_in_directory:
            self.holder.count_read((known.name,))  # Only its own lease can be vacant.
        else:
            self.holder.count_read(list_parent_names(known.path))

    def is_leased(self, known: KnownPath) -> bool:
        """Return whether leases vouch that a quorum would say the same as `known`."""
        if not self._is_current(known.name, known.tag, known.reference):
            return False
        is_vacant = known.is_in_directory and self.holder.is_vacant(known.name)
        for longer, reference in known.passed:
            is_known_absent = is_vacant and reference is None
            if not (is_known_absent or self._is_current(longer, known.tag, reference)):
                return False
        return True

    def _is_current(self, name: str, tag: str, reference: Reference | None) -> bool:
        if reference is None:
            return self.holder.is_current(derive_task_id(name, tag), None)
        if reference.is_provisional or self.catalog.is_deleted(reference):
            return False  # This machine knows of a write that the quorum does not.
        return self.holder.is_current(reference.task_id, reference.signed)
