"""Tell what has filled the store, for the error that refuses new content."""

from gossipcache.node.references.pins import PinTable
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.quota import SpaceUse


def find_main_use(catalog: Catalog, pin_table: PinTable, own_key: bytes) -> SpaceUse:
    """Return what takes the most space. Worker threads may call this.

    A refusal comes after eviction, so a copy that is still here is not spare. Sizes only divide
    the space that is really taken, because a link or a partial download takes less.
    """
    usage = catalog.usage
    downloaded_bytes = catalog.estimate_downloaded_bytes()
    imported_bytes = max(0, catalog.used_bytes - downloaded_bytes)
    spread_size = sum(size for key, size in list(usage.imported_sizes.items()) if key != own_key)
    spread_bytes = min(imported_bytes, spread_size)
    pinned_bytes = min(downloaded_bytes, _sum_pinned_downloads(catalog, pin_table))
    unpinned_bytes = downloaded_bytes - pinned_bytes
    copied_bytes = min(unpinned_bytes, usage.copied_size)
    sizes: dict[SpaceUse, int] = {
        "other": unpinned_bytes - copied_bytes,
        "imports": imported_bytes - spread_bytes,
        "spread": spread_bytes,
        "pins": pinned_bytes,
        "copies": copied_bytes,
    }
    return max(sizes, key=lambda use: sizes[use])


def _sum_pinned_downloads(catalog: Catalog, pin_table: PinTable) -> int:
    return sum(
        reference.size
        for task_id in pin_table.list_task_ids()
        for reference in catalog.get_references(task_id)
        if not reference.is_original and catalog.has_complete_blob(reference.blob_id)
    )
