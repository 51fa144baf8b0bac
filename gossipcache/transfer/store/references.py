"""Add, change and remove references, in both the catalog and the sidecars."""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass

from gossipcache.model.ids import BlobId, TaskId
from gossipcache.transfer.store.catalog import Durability, WritableCatalog
from gossipcache.transfer.store.garbage import GarbageCollector
from gossipcache.transfer.store.rows import (
    Blob,
    Deletion,
    Reference,
    RemovalReason,
    merge_reference,
)
from gossipcache.transfer.store.sidecars import Sidecars

# Other loggers collapse repeated events into one line.
_audit_log = logging.getLogger("gossipcache.audit")

ReferenceUpdate = Callable[[TaskId, Sequence[Reference]], Sequence[Reference | RemovalReason]]
"""Maps each of a task's references to its new value, or to the reason for removing it."""


@dataclass
class ReferenceWriter:
    """Changes what names the blobs, and frees those that lose their last name."""

    catalog: WritableCatalog
    sidecars: Sidecars
    garbage: GarbageCollector

    def insert(
        self,
        references: Sequence[Reference],
        blobs: Mapping[BlobId, Blob],
        new_ids: Collection[BlobId],
        durability: Durability,
    ) -> None:
        """Merge references into the catalog, and write `blobs` in the same change.

        The caller holds the catalog's lock, and has created the sidecars of the blobs `new_ids`.
        """
        merged: dict[TaskId, list[Reference]] = {}
        for item in references:
            existing = merged.get(item.task_id) or self.catalog.get_references(item.task_id)
            merged[item.task_id] = merge_reference(existing, item)
        changed = [
            item
            for task_id, items in merged.items()
            for item in items
            if item != self.catalog.find_reference(task_id, item.blob_id)
        ]
        self.sidecars.add_references(item for item in changed if item.blob_id not in new_ids)
        self.catalog.write(durability, blobs=blobs.values(), references=changed)

    def update(
        self, task_ids: Iterable[TaskId], update: ReferenceUpdate, durability: Durability = "lazy"
    ) -> list[TaskId]:
        """Apply `update` to each task atomically, and return the tasks that changed.

        Removals are always synced if the disk allows it, and free the blobs that lose their last
        reference.
        """
        changed: list[Reference] = []
        removed: list[tuple[Reference, RemovalReason]] = []
        with self.catalog.lock:
            for task_id in dict.fromkeys(task_ids):
                before = self.catalog.get_references(task_id)
                for old, new in zip(before, update(task_id, before), strict=True):
                    if not isinstance(new, Reference):
                        removed.append((old, new))
                    elif new != old:
                        changed.append(new)
            self.sidecars.add_references(changed)
            self._write_references(changed, removed, durability)
        return list(dict.fromkeys(item.task_id for item in (*changed, *(r for r, _ in removed))))

    def evict(
        self, blobs: Mapping[BlobId, Sequence[tuple[Reference, RemovalReason]]]
    ) -> list[BlobId]:
        """Remove blobs along with all their references, and return those that were removed.

        A blob is skipped if it is protected, or if its references have changed.
        """
        with self.catalog.lock:
            evicted = [
                blob_id
                for blob_id, removals in blobs.items()
                if not self.catalog.is_protected(blob_id)
                and self.catalog.list_referrers(blob_id) == [item for item, _ in removals]
            ]
            removed = [removal for blob_id in evicted for removal in blobs[blob_id]]
            self._write_references([], removed, "lazy")
        return evicted

    def _write_references(
        self,
        changed: Sequence[Reference],
        removed: Sequence[tuple[Reference, RemovalReason]],
        durability: Durability,
    ) -> None:
        if removed and durability == "lazy":
            durability = "best_effort"
        self.catalog.write(durability, references=changed, removed=[item for item, _ in removed])
        for item, reason in removed:
            if reason != "spare" and item.state != "patch":
                _log_removal(item, reason)
        self.garbage.collect()

    def add_deletions(self, deletions: Iterable[Deletion]) -> None:
        """See `WritableCatalog.add_deletions`."""
        with self.catalog.lock:
            self.catalog.add_deletions(deletions)

    def remove_deletions(self, should_remove: Callable[[Deletion], bool]) -> None:
        """See `WritableCatalog.remove_deletions`."""
        with self.catalog.lock:
            self.catalog.remove_deletions(should_remove)


def _log_removal(reference: Reference, reason: RemovalReason) -> None:
    manifest = reference.signed.manifest
    fields = {
        "reason": reason,
        "name": manifest.cid,
        "tag": manifest.tag,
        "size": manifest.size,
        "digest": manifest.digest,
    }
    _audit_log.info("remove", extra={"fields": fields})
