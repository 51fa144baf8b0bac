"""A store harness and import and export helpers for tests."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any

from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.system.filesystem import Disk, DiskFile
from gossipcache.transfer.files.atomic_write import OutputOptions
from gossipcache.transfer.files.chunks import ByteProgressCallback, ignore_progress, inline_worker
from gossipcache.transfer.files.ingest import IngestResult, StreamIngester, ingest_file
from gossipcache.transfer.files.ingest_tree import TreeStreamIngester, scan_tree, serialize_tree
from gossipcache.transfer.files.materialize import ContentFile, CopyMethod, materialize_content
from gossipcache.transfer.store.blobs import Staging
from gossipcache.transfer.store.recovery import open_store
from gossipcache.transfer.store.scrub import check_pieces
from gossipcache.transfer.store.store import Store
from tests.fakes.manifests import PIECE, TASK, build_digest_tree, manifest_for, manifest_for_ingest


@dataclass
class StoreHarness:
    """A store on a disk, with a manually controlled clock."""

    disk: Disk
    root: PurePath
    config: StoreConfig = field(default_factory=lambda: StoreConfig(quota_bytes=10**9))
    now: float = 1000.0
    store: Store = field(init=False)
    open_files: int = field(init=False)
    """Number of files that the idle store keeps open on a simulated disk."""

    def __post_init__(self) -> None:
        self.reopen()

    def reopen(self) -> None:
        """Reopen the store, as after a process restart."""
        self.store = open_store(self.disk, self.root / "store", lambda: self.now, self.config)
        self.open_files = getattr(self.disk, "open_files", 0)

    def write_source(self, name: str, content: bytes) -> PurePath:
        """Create a file outside the store and return its path."""
        path = self.root / name
        self.disk.make_dirs(path.parent)
        self.disk.remove(path)
        with closing(self.disk.open(path, "create")) as file:
            file.write_at(0, content)
        return path

    def read(self, path: PurePath) -> bytes:
        with closing(self.disk.open(path, "read")) as file:
            return file.read_at(0, file.size())

    def import_bytes(
        self,
        content: bytes,
        *,
        cid: str = "a cid",
        tag: str = "",
        generation: int = 1,
        pinned: bool = False,
        expires_at: int | None = None,
        copies: int = 1,
        executable: bool = False,
        user: int | None = None,
    ) -> TaskId:
        """Import `content` as a published task."""
        staging = self.store.stage()
        try:
            stream = StreamIngester(self.disk, staging, want_sha256=False, piece_size=PIECE)
            stream.feed(content)
            ingested = stream.finish()
            signed = manifest_for_ingest(
                ingested,
                generation=generation,
                cid=cid,
                tag=tag,
                copies=copies,
                executable=executable,
                expires_at=expires_at,
            )
            self.store.adopt(
                staging, signed, ingested.tree, pinned=pinned, published=True, user=user
            )
        finally:
            staging.discard()
        return signed.task_id

    def import_directory(self, cid: str, files: Mapping[str, bytes]) -> SignedManifest:
        """Import a directory containing `files` as a published task."""
        for name, content in files.items():
            self.write_source(f"{cid}/{name}", content)
        staging = self.store.stage()
        path = self.root / cid
        ingested, _ = ingest_tree(self.disk, staging, path, piece_size=PIECE)
        signed = manifest_for_ingest(ingested, cid=cid)
        self.store.adopt(staging, signed, ingested.tree, published=True)
        return signed

    def import_batch(self, content: bytes, *cids: str) -> list[TaskId]:
        """Import `content` under each of `cids` in one batch."""
        packing = self.store.pack()
        try:
            for cid in cids:
                packing.add(manifest_for(content, cid=cid), build_digest_tree(content), content)
            task_ids = self.store.adopt_all(packing)
        finally:
            packing.discard()
        self.store.mark_published(*task_ids)
        return task_ids

    def import_linked(self, path: PurePath) -> TaskId:
        """Import the file at `path` as a hard link."""
        staging = self.store.stage()
        ingested = ingest(self.disk, staging, path, piece_size=PIECE, link=True)
        signed = manifest_for_ingest(ingested)
        self.store.adopt(staging, signed, ingested.tree, published=True, linked=ingested.linked)
        return signed.task_id

    def manifest(self, task_id: TaskId = TASK) -> SignedManifest:
        """Return the task's current manifest."""
        return self.store.require(task_id).signed

    def open_for_link(self, task_id: TaskId = TASK, umask: int = 0o077) -> DiskFile:
        """Open a task for hard links."""
        signed = self.manifest(task_id)
        file = self.store.open_complete(signed)
        try:
            self.store.share(signed, file, umask)
        except BaseException:
            file.close()
            raise
        return file

    def content(self, task_id: TaskId = TASK) -> bytes:
        """Return the bytes that the store would serve for a task."""
        task = self.store.require(task_id)
        with closing(self.store.open_data(task.signed)) as file:
            return file.read_at(0, task.size if task.packed else file.size())

    def download(self, content: bytes, signed: SignedManifest, pieces: list[int]) -> None:
        """Write and checkpoint any of `pieces` that are missing, as a download would."""
        have = self.store.require(signed.task_id).have
        pieces = [index for index in pieces if index not in have]
        if not pieces:
            return
        self.write(content, signed, pieces)
        self.store.mark(signed.task_id, pieces, manifest_name=signed.hash)

    def write(self, content: bytes, signed: SignedManifest, pieces: list[int]) -> None:
        """Write `pieces` unless the task is already complete."""
        if self.store.require(signed.task_id).complete:
            return
        with closing(self.store.open_data(signed)) as file:
            for index in pieces:
                file.write_at(index * PIECE, content[index * PIECE : (index + 1) * PIECE])


def ingest(disk: Disk, staging: Staging, path: PurePath, **options: Any) -> IngestResult:
    """Ingest the file at `path`, performing both the client's and the node's steps."""
    with closing(disk.open(path, "read")) as file:
        return ingest_file(disk, staging, file, path, **options)


def ingest_tree(
    disk: Disk, staging: Staging, path: PurePath, *, piece_size: int, follow_links: bool = False
) -> tuple[IngestResult, list[str]]:
    """Ingest the directory at `path` and return the result and the skipped paths."""
    found = scan_tree(disk, path, follow_links=follow_links)
    with closing(TreeStreamIngester(disk, staging, piece_size=piece_size)) as stream:
        for part in serialize_tree(disk, path, found, follow_links=follow_links):
            stream.feed(part)
        return stream.finish(), found.skipped


def export_task(
    harness: StoreHarness,
    target: PurePath,
    *,
    umask: int = 0o022,
    overwrite: bool = False,
    link: bool = False,
    progress: ByteProgressCallback = ignore_progress,
) -> CopyMethod:
    """Export `TASK` from the store, performing both the node's and the client's steps."""
    store, signed = harness.store, harness.manifest()
    manifest = signed.manifest
    with closing(store.open_complete(signed)) as file:
        check_pieces(file, manifest, store.tree(signed), inline_worker, ignore_progress)
        if link:
            store.share(signed, file, umask)
        is_tree = manifest.kind == "tree"
        content = ContentFile(file, manifest.size, manifest.listing_size, is_tree=is_tree)
        options = OutputOptions(umask, overwrite)
        return materialize_content(
            harness.disk, content, target, options, token="t", link=link, progress=progress
        )
