"""The names that are pinned on this node, and the references that stay because of them."""

from collections.abc import Iterable

from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference


class PinTable:
    """The pinned names, in memory. `commands.pin` saves them and downloads their content.

    Worker threads may call the methods that change nothing.
    """

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._task_ids: set[TaskId] = set()
        self._members_by_index: dict[TaskId, frozenset[TaskId]] = {}

    def __contains__(self, task_id: TaskId) -> bool:
        return task_id in self._task_ids

    def add(self, task_id: TaskId) -> None:
        self._task_ids.add(task_id)

    def discard(self, task_id: TaskId) -> None:
        self._task_ids.discard(task_id)
        self._members_by_index.pop(task_id, None)

    def set_members(self, index: TaskId, members: Iterable[TaskId]) -> None:
        """Record the members of an index, or the shards of a directory, if it is still pinned."""
        kept = frozenset(members)
        if kept and index in self._task_ids:
            self._members_by_index[index] = kept
        else:
            self._members_by_index.pop(index, None)

    def get_members(self, index: TaskId) -> frozenset[TaskId]:
        return self._members_by_index.get(index, frozenset())

    def list_task_ids(self) -> list[TaskId]:
        """Return the pinned tasks, and their members."""
        return list(self._task_ids.union(*list(self._members_by_index.values())))

    def is_member(self, task_id: TaskId, *, apart_from: TaskId | None = None) -> bool:
        """Return whether a pinned index or directory, other than `apart_from`, lists this task."""
        listed = list(self._members_by_index.items())
        return any(task_id in members and index != apart_from for index, members in listed)

    def is_pinned(self, reference: Reference) -> bool:
        """Return whether this is the newest complete content of a pinned task or upstream name."""
        if not self._task_ids:
            return False  # Finding the upstream name would decode the manifest.
        upstream = reference.upstream
        name_id = derive_task_id(upstream, "") if upstream else reference.task_id
        if name_id not in self._task_ids:
            return False
        for item in self._catalog.get_references(reference.task_id):
            if item.is_published_version and self._catalog.has_complete_blob(item.blob_id):
                return item.blob_id == reference.blob_id
        return False
