"""A reference model of the guarantees that the cluster has given its clients.

The oracle tracks imports, acknowledgements and deletions, and checks disk writes, served bytes and
ring changes against them. It is a passive observer and never influences the run.
"""

from __future__ import annotations

import io
import tarfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import PurePath

from gossipcache.model.ids import derive_task_id
from gossipcache.system.filesystem import DiskFile
from gossipcache.transfer.store.blobs import PackedContent
from gossipcache.transfer.store.store import Store
from sim.storage.disk import SimDisk, SimFile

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
    has_appeared: bool = False
    is_reported: bool = False


@dataclass
class ExpectedState:
    """The state that clients should observe, given the operations so far."""

    contents: dict[TaskKey, bytes] = field(default_factory=dict)
    """The content of each imported task. Directories are represented as tar archives."""
    trees: dict[TaskKey, Tree] = field(default_factory=dict)
    stored: dict[str, bytes] = field(default_factory=dict)
    """The stored bytes that each task's pieces cover, by hex task ID."""
    acknowledged: dict[TaskKey, None] = field(default_factory=dict)
    """Tasks whose import succeeded, with no deletion requested since."""
    deleted: dict[TaskKey, set[str]] = field(default_factory=dict)
    """Successfully deleted tasks, each with the machines that confirmed the deletion."""


class Oracle:
    """A checker that compares observed behavior with the model and reports violations."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self.model = ExpectedState()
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

    def begin_import(self, task: TaskKey, content: bytes) -> None:
        """Record the start of a file import, which allows a deleted task to reappear."""
        self.model.deleted.get(task, set()).clear()
        self.model.contents[task] = content
        self.model.stored[derive_task_id(*task).hex()] = content

    def acknowledge_import(self, task: TaskKey) -> None:
        """Record that an import succeeded."""
        self.model.acknowledged[task] = None
        self.model.deleted.pop(task, None)

    def record_tree_import(self, task: TaskKey, tree: Tree, tar: bytes, stored: bytes) -> None:
        """Record a directory import and check that the importer's `tar` matches `tree`."""
        if _tar_to_tree(tar) != tree:
            self._report(f"directory {task[0]!r} differs from what was imported")
        self.model.trees[task] = tree
        self.model.contents[task] = tar
        self.model.stored[derive_task_id(*task).hex()] = stored

    def begin_delete(self, task: TaskKey) -> None:
        """Record the start of a deletion. The task's state is indeterminate until it returns."""
        self.model.acknowledged.pop(task, None)
        self._rolled_back[task] = set()

    def acknowledge_delete(self, task: TaskKey, confirmed: set[str]) -> None:
        """Record that a deletion succeeded and which machines confirmed it."""
        self.model.deleted[task] = confirmed - self._rolled_back.pop(task, set())

    def record_disk_rollback(self, name: str) -> None:
        """Record a disk rollback, which may temporarily resurrect deleted tasks on the machine."""
        for confirmed in self.model.deleted.values():
            confirmed.discard(name)
        for names in self._rolled_back.values():
            names.add(name)

    # Checks

    def check_served_bytes(
        self, name: str, store: Store, file: DiskFile, offset: int, data: bytes
    ) -> None:
        """Check that bytes served directly from a file match the imported content."""
        start = 0
        if isinstance(file, PackedContent):
            start, file = file.start, file.file
        assert isinstance(file, SimFile)
        stored = None
        for task in store.tasks(unpublished=True):
            if (store.files.path(task.place.file), task.start) == (file.path, start):
                stored = self.model.stored.get(task.task_id.hex())
                if stored is not None and len(stored) != task.size:
                    stored = None  # The node serves the old version until the new import commits.
        matches = stored is None or data == stored[offset : offset + len(data)]
        if not matches and not file.is_corrupt(start + offset, len(data)):
            self._report(f"{name} served corrupt data at offset {offset} of {file.path}")

    def check_outputs(self, name: str, disk: SimDisk) -> None:
        """Check that no partial export is visible after a disk mutation."""
        if self._entries_created.get(name) == disk.medium.entries_created:
            return  # No directory entry was created since the last check.
        self._entries_created[name] = disk.medium.entries_created
        for output in self._outputs:
            if output.machine == name and not output.has_appeared:
                self._check_output(output, disk)

    def check_ring_agreement(self, viewer: str, epoch: str, replicas: Replicas) -> None:
        """Check that all nodes with the same ring epoch compute the same replicas."""
        if self._replicas.setdefault(epoch, replicas) != replicas:
            self._report(f"{viewer} disagrees on replica placement within one ring epoch")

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
        expected = self.model.trees.get(output.task, self.model.contents.get(output.task))
        may_be_wrong = not is_new and disk.has_corruption(output.path)
        if found != expected and not output.is_reported and not may_be_wrong:
            output.is_reported = True
            self._report(
                f"export of {output.task[0]!r} on {output.machine} is corrupt or incomplete"
            )
        return True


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
