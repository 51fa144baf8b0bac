"""Helpers that damage a store, and check its invariants."""

import random
from collections.abc import Callable
from contextlib import closing
from pathlib import PurePath
from typing import Any

from msgspec.structs import replace

from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.transfer.store.committer import NewBlob
from gossipcache.transfer.store.rows import Reference
from sim.storage.disk import SimDisk
from tests.fakes.manifests import (
    PIECE,
    TASK,
    build_digest_tree,
    make_reference,
    manifest_for,
    random_content,
)
from tests.transfer.samples import StoreHarness

HOME = PurePath("/home")
OLD = random_content(2 * PIECE + 7, seed=1)
NEW = random_content(3 * PIECE, seed=2)
SIZES = [0, 1, PIECE - 1, PIECE, PIECE + 1, 3 * PIECE]
SIGNED = manifest_for(NEW)
BLOB = SIGNED.blob_id
OTHER = derive_task_id("other", "")
MODEL = {
    "a.bin": random_content(16 * PIECE + 1, seed=3),
    "b.bin": random_content(17 * PIECE, seed=4),
    "config": b"small",
}
TUNED_MODEL = MODEL | {"README": b"shifts the offsets", "b.bin": random_content(16 * PIECE, seed=5)}


class SimHarness(StoreHarness):
    """A store on a simulated disk."""

    disk: SimDisk

    @classmethod
    def create(cls) -> SimHarness:
        disk = SimDisk()
        disk.make_dirs(HOME)
        disk.sync_dir(HOME.parent)
        return cls(disk, HOME)

    def crash(self, *, power_loss: bool = True, rng: random.Random | None = None) -> None:
        self.disk = self.disk.crash(power_loss=power_loss, rng=rng)
        self.reopen()

    def run_during(self, operation: str, action: Callable[[], object]) -> None:
        """Run `action` just before the next disk operation of a kind, as another thread might."""

        def observe(kind: str, *_: object) -> None:
            if kind == operation:
                self.disk.medium.observer = None
                action()

        self.disk.medium.observer = observe

    def leave_free(self, size_bytes: int) -> None:
        """Resize the disk so that it has `size_bytes` of free space."""
        self.disk.medium.capacity_bytes = self.disk.used_bytes + size_bytes


def make_blob(content: bytes) -> NewBlob:
    return NewBlob(manifest_for(content).manifest.blob, build_digest_tree(content), content)


def refer_to(content: bytes, **options: Any) -> Reference:
    return make_reference(manifest_for(content, **options))


def make_pending(content: bytes, **options: Any) -> Reference:
    return replace(
        Reference.create(manifest_for(content, **options), "unpublished", 0), is_pending=True
    )


def borrow(harness: StoreHarness, content: bytes = NEW) -> PurePath:
    path = harness.write_source("source", content)
    harness.import_linked(path)
    return path


def import_pack(harness: StoreHarness, contents: dict[str, bytes]) -> list[TaskId]:
    references = [refer_to(content, cid=cid) for cid, content in contents.items()]
    harness.commit(references, [make_blob(content) for content in contents.values()])
    return [item.task_id for item in references]


def write_download(harness: StoreHarness, content: bytes, signed: SignedManifest) -> None:
    """Start or resume a download and write all missing pieces, without syncing them."""
    blob = harness.begin_download(content, signed)
    harness.write(content, signed, blob.have.missing())
    harness.store.finisher.finish_download(signed.blob_id)


def complete_download(harness: StoreHarness, content: bytes, signed: SignedManifest) -> None:
    with harness.store.catalog.protect(signed.blob_id):
        write_download(harness, content, signed)
        harness.store.finisher.sync_download(signed.blob_id)
    harness.store.garbage.collect()


def build_directory(files: dict[str, bytes], cid: str) -> tuple[bytes, SignedManifest]:
    """Return the blob and the manifest of a directory, as another node would serve them."""
    source = SimHarness.create()
    signed = source.import_directory(cid, files)
    return source.content(signed.task_id), signed


def get_segment_path(harness: StoreHarness, position: int, task_id: TaskId = TASK) -> PurePath:
    return harness.store.files.get_path(harness.blob(task_id).segments[position].file_number)


def mark_pending(harness: StoreHarness, task_id: TaskId = TASK) -> None:
    harness.store.references.update(
        [task_id], lambda _, items: [replace(item, is_pending=True) for item in items], "required"
    )


def overwrite(harness: StoreHarness, path: PurePath, offset: int, data: bytes = b"bad") -> None:
    with closing(harness.disk.open(path, "write")) as file:
        file.write_at(offset, data)
        file.sync()


def truncate(harness: StoreHarness, path: PurePath, size: int) -> None:
    with closing(harness.disk.open(path, "write")) as file:
        file.truncate(size)


def corrupt_catalog(harness: StoreHarness) -> None:
    harness.store.close()
    overwrite(harness, harness.root / "store" / "index", 0)


def list_files(harness: StoreHarness) -> list[str]:
    return harness.disk.list_dir(harness.store.files.directory)


def check_invariants(sim: SimHarness) -> None:
    """Check that every claim of the catalog is true, and that the quota matches the disk."""
    store, catalog = sim.store, sim.store.catalog
    store.garbage.collect()
    for task_id in catalog.list_task_ids():
        references = catalog.get_references(task_id)
        assert sum(item.is_current for item in references) <= 1
        for item in references:
            assert catalog.find_blob(item.blob_id) is not None
            assert item.is_pending or not catalog.is_deleted(item)
    for blob in catalog.iter_blobs():
        assert catalog.is_referenced(blob.blob_id)
        if blob.is_complete:
            assert store.reader.load_tree(blob.blob_id).root == blob.info.root
        if blob.have.count:
            assert store.verifier.verify(blob.blob_id) == ()
    blobs = list(catalog.iter_blobs())
    charged = {blob.location.file_number for blob in blobs if blob.disk_bytes}
    charged |= {s.file_number for blob in blobs for s in blob.segments if not s.is_borrowed}
    segments = {item.file_number: item.charged_bytes for blob in blobs for item in blob.segments}
    numbers = {blob.location.file_number for blob in blobs}
    names = set(list_files(sim))
    assert {str(number) for number in numbers} <= names
    assert names <= {*map(str, (*numbers, *segments)), *(f"{number}.meta" for number in numbers)}
    paths = filter(sim.disk.stat, map(store.files.get_path, charged))
    allocated_bytes = sum(map(sim.disk.room, paths))
    assert catalog.used_bytes == sum(blob.disk_bytes for blob in blobs) + sum(segments.values())
    assert allocated_bytes <= catalog.used_bytes
    if all(blob.is_complete for blob in blobs):
        assert catalog.used_bytes <= allocated_bytes + 4096 * len(blobs)
