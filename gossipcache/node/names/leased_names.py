"""Resolve names and paths from the catalog alone, while read leases vouch for it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from gossipcache.dht.records.read_leases.holder import LeaseHolder
from gossipcache.model.ids import derive_task_id, list_parent_names
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference


@dataclass
class LeasedNames:
    """The part of name resolution that needs no network."""

    holder: LeaseHolder
    catalog: Catalog
    metrics: Metrics

    def find(self, path: str, parents: Sequence[str], tag: str) -> Reference | None:
        """Return what a quorum would say that `path` means, or None if it has to be asked.

        That is the name itself, or else the first directory among `parents`. Each call counts
        towards a lease, so make one for each read.
        """
        passed: list[tuple[str, Reference | None]] = []
        for name in (path, *parents):
            current = self.catalog.find_current(derive_task_id(name, tag))
            if current is not None and not passed:
                self.holder.count_read((path, *list_parent_names(path)))
                break
            if current is not None and current.signed.manifest.kind == "tree":
                self.holder.count_read((name,))  # Only its own lease can be vacant.
                break
            passed.append((name, current))
        else:
            self.holder.count_read(list_parent_names(path))
            return None
        if not self._is_current(name, tag, current):
            return None
        is_vacant = bool(passed) and self.holder.is_vacant(name)
        for longer, known in passed:
            is_known_absent = is_vacant and known is None
            if not (is_known_absent or self._is_current(longer, tag, known)):
                return None
        self.metrics.leased_lookups.inc()
        return current

    def _is_current(self, name: str, tag: str, reference: Reference | None) -> bool:
        if reference is None:
            return self.holder.is_current(derive_task_id(name, tag), None)
        if reference.is_provisional or self.catalog.is_deleted(reference):
            return False  # This machine knows of a write that the quorum does not.
        return self.holder.is_current(reference.task_id, reference.signed)
