"""A reference model of the guarantees that the cluster has given its clients.

The oracle tracks the versions of each name, and checks reads, disk writes, served bytes and ring
changes against them. It is a passive observer and never influences the run.
"""

import hashlib
import io
import tarfile
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import PurePath

from blake3 import blake3

from gossipcache.model.ids import BlobId, is_sha256_cid
from gossipcache.model.results import ImportResult
from gossipcache.protocol.blob import BlobInfo
from gossipcache.system.filesystem import DiskFile
from gossipcache.system.segmented_file import SegmentedFile, split_range
from gossipcache.transfer.store.files import PackedContent
from gossipcache.transfer.store.integrity import match_content
from gossipcache.transfer.store.store import Store
from sim.cluster.history import IN_DOUBT_S, Mutation, NameHistory
from sim.storage.disk import SimDisk
from sim.storage.file import SimFile

TaskKey = tuple[str, str]
"""A (cid, tag) pair."""
Tree = dict[str, bytes | str | None]
"""A directory tree, keyed by relative path.

Values are file contents (bytes), symlink targets (str) or None for an empty directory. Files ending
in `.sh` are executable.
"""
Content = bytes | Tree
Replicas = tuple[tuple[bytes, ...], ...]
"""The replica set of each sampled task, owner first."""


@dataclass(eq=False)
class ExportOutput:
    """The destination of an export, which must always be either absent or complete."""

    machine: str
    path: PurePath
    task: TaskKey
    digest: str | None = None
    """The digest that the export has reported, once it has succeeded."""
    has_appeared: bool = False
    is_reported: bool = False


@dataclass
class ExpectedState:
    """The state that clients should observe, given the operations so far."""

    contents: dict[TaskKey, bytes] = field(default_factory=dict)
    """The content last imported under each name. Directories are represented as tar archives."""
    trees: dict[TaskKey, Tree] = field(default_factory=dict)
    histories: defaultdict[TaskKey, NameHistory] = field(
        default_factory=lambda: defaultdict(NameHistory)
    )
    stored: dict[BlobId, bytes] = field(default_factory=dict)
    """The bytes of the blobs that `Oracle.find_blob_content` has identified."""
    acknowledged: dict[TaskKey, None] = field(default_factory=dict)
    """Names that were published successfully, and that no deletion can have removed since."""
    deleted: dict[TaskKey, set[str]] = field(default_factory=dict)
    """Names that are certainly deleted, each with the machines that confirmed the deletion."""
    local_deletions: set[tuple[str, TaskKey]] = field(default_factory=set)
    """The machines on which a user has run `delete --local`, each with the name."""
    replaced_disks: set[str] = field(default_factory=set)
    """The machines whose disks have been wiped or rolled back."""
    fuzzers: set[str] = field(default_factory=set)
    """The attackers that corrupt their own messages, so that their confirmations prove nothing."""


class Oracle:
    """A checker that compares observed behavior with the model and reports violations.

    Attributes:
        is_linearizable: Whether a majority of the schedulers stays connected. Otherwise a minority
            continues on its own, so reads may be stale and the writes of one side may be lost.
        has_rival_epochs: Whether a machine that will return has been forgotten. Any write may then
            have to be replayed.
    """

    def __init__(self, report: Callable[[str], None], get_time: Callable[[], float]) -> None:
        self.model = ExpectedState()
        self.is_linearizable = True
        self.has_rival_epochs = False
        self._get_time = get_time
        self._imported: defaultdict[int, dict[bytes, None]] = defaultdict(dict)
        """The bytes of every imported blob, by size."""
        self._rolled_back: dict[TaskKey, set[str]] = {}
        """For each deletion in progress, the machines whose disks have since been rolled back."""
        self._report = report
        self._outputs: list[ExportOutput] = []
        self._entries_created: dict[str, int] = {}
        """Each disk's `entries_created` counter at the time its outputs were last checked."""
        self._replicas: dict[str, Replicas] = {}
        self._announced_incarnations: dict[str, int] = {}
        """The highest incarnation that each member has announced, by hex node ID."""

    # Model updates

    def begin_import(self, task: TaskKey, content: bytes) -> Mutation:
        """Record the start of a file import."""
        self.model.contents[task] = content
        self._imported[len(content)][content] = None
        hasher = hashlib.sha256(content) if is_sha256_cid(task[0]) else blake3(content)
        self.model.histories[task].contents[f"{hasher.name}:{hasher.hexdigest()}"] = content
        write = self.begin_write(task)
        write.content = content
        return write

    def begin_write(self, task: TaskKey, source: TaskKey | None = None) -> Mutation:
        """Record the start of a publish, which allows a deleted name to reappear."""
        self.model.deleted.pop(task, None)
        history = self.model.histories[task]
        if source is not None and self.model.histories[source] not in history.sources:
            history.sources.append(self.model.histories[source])
        return self._begin_mutation(task, is_delete=False)

    def begin_delete(self, task: TaskKey) -> Mutation:
        """Record the start of a deletion. The task's state is indeterminate until it returns."""
        self.model.acknowledged.pop(task, None)
        self._rolled_back.setdefault(task, set())
        return self._begin_mutation(task, is_delete=True)

    def _begin_mutation(self, task: TaskKey, *, is_delete: bool) -> Mutation:
        history = self.model.histories[task]
        history.mutations.append(Mutation(is_delete, self._get_time(), history.floor))
        return history.mutations[-1]

    @contextmanager
    def track_mutation(self, mutation: Mutation) -> Iterator[Mutation]:
        """Record when an attempt ends, whether or not the block acknowledges it."""
        try:
            yield mutation
        finally:
            # A deletion applies only to the version that it has read, so it cannot undo later ones.
            in_doubt_s = 0.0 if mutation.is_delete else IN_DOUBT_S
            mutation.ends_at = min(mutation.ends_at, self._get_time() + in_doubt_s)

    def acknowledge_write(self, write: Mutation, result: ImportResult) -> None:
        """Record that an import, a copy or a rollback succeeded."""
        task, write.ends_at = (result.name, result.tag), self._get_time()
        write.is_acknowledged, write.is_provisional = True, not result.record_copies
        if write.content is not None:
            contents = self.model.histories[task].contents
            if contents.setdefault(result.digest, write.content) != write.content:
                self._report(f"an import of {result.name!r} reported the digest of other content")
        self.check_version(task, "a write", result.version, result.digest, write.floor)
        if not self._may_be_undone(task, write):
            self.model.acknowledged[task] = None

    def record_tree_import(
        self, result: ImportResult, tree: Tree, tar: bytes, stored: bytes
    ) -> None:
        """Record a directory import and check that the importer's `tar` matches `tree`."""
        task = result.name, result.tag
        if _tar_to_tree(tar) != tree:
            self._report(f"directory {result.name!r} differs from what was imported")
        self.model.trees[task] = tree
        self.model.contents[task] = self.model.histories[task].contents[result.digest] = tar
        self._imported[len(stored)][stored] = None
        self.acknowledge_write(self.begin_write(task), result)

    def acknowledge_delete(self, task: TaskKey, delete: Mutation, confirmed: set[str]) -> None:
        """Record that a deletion succeeded and which machines confirmed it."""
        history, delete.ends_at = self.model.histories[task], self._get_time()
        delete.is_acknowledged = True
        history.raise_floor(delete.floor + 1, delete.ends_at)
        rolled_back = self._rolled_back.pop(task, set())
        # A provisional deletion spares the versions that were out of its reach.
        if not delete.is_provisional and not self._may_be_undone(task, delete):
            self.model.deleted[task] = confirmed - rolled_back - self.model.fuzzers

    def _may_be_undone(self, task: TaskKey, mutation: Mutation) -> bool:
        return self.has_rival_epochs or self.model.histories[task].may_be_undone(mutation)

    def record_disk_rollback(self, name: str) -> None:
        """Record a disk rollback, which may temporarily resurrect deleted tasks on the machine."""
        self.model.replaced_disks.add(name)
        for confirmed in self.model.deleted.values():
            confirmed.discard(name)
        for names in self._rolled_back.values():
            names.add(name)

    # Checks

    def check_version(
        self, task: TaskKey, subject: str, version: int, digest: str, floor: int
    ) -> bytes | None:
        """Check a version that an operation has reported, and return its content if it is known.

        `floor` is the lowest version that the operation was allowed to return.
        """
        history, subject = self.model.histories[task], f"{subject} of {task[0]!r}"
        content = history.collect_contents().get(digest)
        if content is None:
            self._report(f"{subject} returned content that was never written to that name")
        if self.is_linearizable and version < floor:
            self._report(f"{subject} returned a version that was no longer current")
        if history.digests.setdefault(version, digest) != digest and self.is_linearizable:
            self._report(f"{subject} reported a version that has other content")
        history.raise_floor(version, self._get_time())
        return content

    def find_blob_content(self, info: BlobInfo) -> bytes | None:
        """Return the bytes of a blob, or None if they were not imported through the oracle."""
        blob_id = info.blob_id
        if blob_id not in self.model.stored:
            for content in self._imported[info.size]:
                if match_content(info, content) is not None:
                    self.model.stored[blob_id] = content
        return self.model.stored.get(blob_id)

    def check_served_bytes(
        self, name: str, store: Store, file: DiskFile, offset: int, data: bytes
    ) -> None:
        """Check that bytes served directly from a file match the imported content."""
        start, base = 0, file.base if isinstance(file, SegmentedFile) else file
        if isinstance(file, PackedContent):
            start, base = file.start, file.file
        assert isinstance(base, SimFile)
        stored = None
        for blob in store.catalog.iter_blobs():
            path = store.files.get_path(blob.location.file_number)
            if (path, blob.location.pack_offset or 0) == (base.path, start):
                stored = self.find_blob_content(blob.info)
        matches = stored is None or data == stored[offset : offset + len(data)]
        if not matches and not has_injected_corruption(file, offset, len(data)):
            self._report(f"{name} served corrupt data at offset {offset} of {base.path}")

    def check_outputs(self, name: str, disk: SimDisk) -> None:
        """Check that no partial export is visible after a disk mutation."""
        if self._entries_created.get(name) == disk.medium.entries_created:
            return  # No directory entry was created since the last check.
        self._entries_created[name] = disk.medium.entries_created
        for output in self._outputs:
            if output.machine == name and not output.has_appeared:
                self._check_output(output, disk)

    def check_ring_agreement(self, viewer: str, digest: str, replicas: Replicas) -> None:
        """Check that all nodes with the same ring digest compute the same replicas."""
        if self._replicas.setdefault(digest, replicas) != replicas:
            self._report(f"{viewer} disagrees on replica placement within one ring digest")

    def record_incarnation(self, member: str, incarnation: int) -> int:
        """Record an incarnation announced by `member` and return its highest so far."""
        self._announced_incarnations[member] = max(
            self._announced_incarnations.get(member, 0), incarnation
        )
        return self._announced_incarnations[member]

    @contextmanager
    def track_output(self, name: str, path: PurePath, task: TaskKey) -> Iterator[ExportOutput]:
        """Monitor `path` for partial output while an export is in progress."""
        output = ExportOutput(name, path, task)
        self._outputs.append(output)
        try:
            yield output
        finally:
            self._outputs.remove(output)

    def verify_output(self, output: ExportOutput, disk: SimDisk) -> bool:
        """Return whether the output exists, reporting a violation if its content is wrong."""
        output.has_appeared = False
        return self._check_output(output, disk, is_new=True)

    def _check_output(self, output: ExportOutput, disk: SimDisk, *, is_new: bool = False) -> bool:
        """Check the output and return whether it exists.

        Corruption caused by a disk fault is tolerated, except in a newly created output.
        """
        if disk.stat(output.path) is None:
            return False
        output.has_appeared = True
        with disk.suspend_faults():
            found: Content = read_content(disk, output.path)
        expected = self._list_expected_outputs(output)
        may_be_wrong = not is_new and disk.has_corruption(output.path)
        if found not in expected and not output.is_reported and not may_be_wrong:
            output.is_reported = True
            self._report(
                f"export of {output.task[0]!r} on {output.machine} is corrupt or incomplete"
            )
        return True

    def _list_expected_outputs(self, output: ExportOutput) -> list[Content]:
        if output.task in self.model.trees:
            return [self.model.trees[output.task]]
        contents = self.model.histories[output.task].collect_contents()
        return [content for digest, content in contents.items() if output.digest in (None, digest)]


def has_injected_corruption(file: DiskFile, offset: int, size: int) -> bool:
    """Return whether a fault has damaged a range of a stored blob."""
    if isinstance(file, PackedContent):
        offset, file = file.start + offset, file.file
    parts = split_range(file, offset, size)
    return any(isinstance(part, SimFile) and part.is_corrupt(at, n) for part, at, n in parts)


def write_tree(disk: SimDisk, path: PurePath, tree: Tree) -> None:
    """Create the directory described by `tree` at `path`."""
    disk.make_dirs(path)
    for name, content in tree.items():
        entry_path = path / name
        disk.make_dirs(entry_path if content is None else entry_path.parent)
        if isinstance(content, str):
            with closing(disk.open_dir(entry_path.parent)) as directory:
                directory.symlink(content, entry_path.name)
        elif content is not None:
            file = disk.open(entry_path, "create")
            file.write_at(0, content)
            file.sync()
            file.close()
            disk.set_mode(entry_path, 0o755 if name.endswith(".sh") else 0o644)


def read_content(disk: SimDisk, path: PurePath) -> Content:
    """Read the file or directory tree at `path`."""
    stat = disk.stat(path)
    assert stat is not None
    if stat.kind == "file":
        file = disk.open(path, "read")
        content = file.read_at(0, stat.size)
        file.close()
        return content
    found: Tree = {}
    for name in disk.list_dir(path):
        inner = disk.stat(path / name)
        assert inner is not None
        if inner.kind == "link":
            found[name] = disk.read_symlink(path / name)
            continue
        if inner.kind == "file" and name.endswith(".sh") is not bool(inner.mode & 0o100):
            found[f"{name} (wrong mode)"] = None
        part = read_content(disk, path / name)
        if isinstance(part, bytes):
            found[name] = part
        else:
            found.update(
                {f"{name}/{child}": value for child, value in part.items()} or {name: None}
            )
    return found


def _tar_to_tree(tar: bytes) -> Tree:
    """Convert a tar archive to a `Tree`, in which non-empty directories are implicit."""
    found: Tree = {}
    with tarfile.open(fileobj=io.BytesIO(tar)) as archive:
        for member in archive:
            if member.issym():
                found[member.name] = member.linkname
            elif member.isdir():
                found[member.name] = None
            else:
                content = archive.extractfile(member)
                assert content is not None
                found[member.name] = content.read()
    inside = {str(parent) for name in found for parent in PurePath(name).parents}
    return {name: value for name, value in found.items() if value is not None or name not in inside}
