"""Find the patches that lead from a stored blob to a new version, and open them."""

from contextlib import ExitStack, closing
from dataclasses import dataclass

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import BlobId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.system.compression import has_zstandard
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.store import Store
lazy from gossipcache.transfer.patch.decoder import PatchChain


@dataclass(frozen=True, slots=True)
class PatchRoute:
    """A complete local blob, and the patches to apply to it, oldest first."""

    base: BlobId
    patches: tuple[SignedManifest, ...]
    """See `SignedManifest.patch_views`."""
    unshared_bytes: int
    """How much has to be rebuilt at most. The store shares the other segments with `base`."""


def find_route(catalog: Catalog, signed: SignedManifest) -> PatchRoute | None:
    """Return the shortest route to the content of `signed`. The patches need not be stored."""
    if not has_zstandard():
        return None
    unshared_bytes = 0
    for position, patch in enumerate(signed.manifest.patches):
        unshared_bytes = min(unshared_bytes + patch.unshared_bytes, signed.manifest.size)
        if catalog.has_complete_blob(patch.base):
            return PatchRoute(patch.base, signed.patch_views[position::-1], unshared_bytes)
    return None


def open_chain(store: Store, signed: SignedManifest, files: ExitStack) -> PatchChain | None:
    """Open a route whose patches are all stored, and keep its blobs until `files` is closed.

    This blocks. It returns None if there is no such route, and raises `IntegrityError` if a patch
    is invalid.
    """

    def open_blob(blob_id: BlobId) -> DiskFile:
        files.enter_context(store.catalog.protect(blob_id))
        return files.enter_context(closing(store.reader.open_complete(blob_id)))

    route = find_route(store.catalog, signed)
    if route is None:
        return None
    try:
        base, patches = open_blob(route.base), [open_blob(item.blob_id) for item in route.patches]
    except GossipcacheError, OSError:
        return None
    return PatchChain(base, patches, signed.manifest.blob)
