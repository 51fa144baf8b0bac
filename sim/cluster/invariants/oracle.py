"""What users were promised, and every event at which a promise can be seen broken.

The witness keeps a model (what was imported, acknowledged, deleted) and looks on at each
change of a disk, each byte that is served and each change of a node's view. It only looks: no
event of a run depends on it.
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
"""cid and tag."""
Tree = dict[str, bytes | str | None]
"""A folder: file contents, link targets (str) and empty folders (None) by relative path. Files
whose name ends in `.sh` are executable."""
Content = bytes | Tree
Replicas = tuple[tuple[bytes, ...], ...]
"""Of some tasks, owner first."""


@dataclass(eq=False)
class ExportOutput:
    """A path that an export writes to: nothing stands there, or all of the content."""

    machine: str
    path: PurePath
    task: TaskKey
    seen: bool = False
    is_reported: bool = False


@dataclass
class ExpectedState:
    """What the cluster owes its users."""

    contents: dict[TaskKey, bytes] = field(default_factory=dict)
    """What every imported task reads as; for a tree its tar."""
    trees: dict[TaskKey, Tree] = field(default_factory=dict)
    stored: dict[str, bytes] = field(default_factory=dict)
    """What pieces are cut from, by task id in hex."""
    acknowledged: dict[TaskKey, None] = field(default_factory=dict)
    """Imports that returned, and that no delete was asked of since."""
    deleted: dict[TaskKey, set[str]] = field(default_factory=dict)
    """Deletions that returned, and the machines that were said to have dropped their copy."""


class Oracle:
    """Looks on; tells `report` what it sees broken."""

    def __init__(self, report: Callable[[str], None]) -> None:
        self.model = ExpectedState()
        self._rolled_back: dict[TaskKey, set[str]] = {}
        """By task that is being deleted: machines whose disk became an old one meanwhile."""
        self._report = report
        self._outputs: list[ExportOutput] = []
        self._entries_created: dict[str, int] = {}
        """By machine: how many names its disk had made when its outputs were looked at."""
        self._replicas: dict[str, Replicas] = {}
        self.claimed: dict[str, int] = {}
        """The highest incarnation that each member is known to have claimed, by its id in hex."""

    # Promises.

    def begin_import(self, task: TaskKey, content: bytes) -> None:
        """`content` is about to be imported as a file: where it was deleted it may be shown."""
        self.model.deleted.get(task, set()).clear()
        self.model.contents[task] = content
        self.model.stored[derive_task_id(*task).hex()] = content

    def acknowledge_import(self, task: TaskKey) -> None:
        """An import returned."""
        self.model.acknowledged[task] = None
        self.model.deleted.pop(task, None)

    def record_tree_import(self, task: TaskKey, tree: Tree, tar: bytes, stored: bytes) -> None:
        """A folder was imported; `tar` is what it reads as on the node that has it."""
        if _tar_to_tree(tar) != tree:
            self._report(f"the tree {task[0]!r} does not read as what was imported")
        self.model.trees[task] = tree
        self.model.contents[task] = tar
        self.model.stored[derive_task_id(*task).hex()] = stored

    def begin_delete(self, task: TaskKey) -> None:
        """A delete begins: until it returns nothing is promised."""
        self.model.acknowledged.pop(task, None)
        self._rolled_back[task] = set()

    def acknowledge_delete(self, task: TaskKey, confirmed: set[str]) -> None:
        """A delete returned."""
        self.model.deleted[task] = confirmed - self._rolled_back.pop(task, set())

    def mark_contested(self, task: TaskKey) -> None:
        """Rival manifests stand: until its users name one, the task is promised to nobody."""
        self.model.acknowledged.pop(task, None)

    def record_disk_rollback(self, name: str) -> None:
        """A machine's disk is an old one again: what it had dropped may be there, for a while."""
        for confirmed in self.model.deleted.values():
            confirmed.discard(name)
        for names in self._rolled_back.values():
            names.add(name)

    # Events.

    def check_served_bytes(
        self, name: str, store: Store, file: DiskFile, offset: int, data: bytes
    ) -> None:
        """Bytes leave the `store` of `name` straight from a file: they are what was imported."""
        start = 0
        if isinstance(file, PackedContent):
            start, file = file.start, file.file
        assert isinstance(file, SimFile)
        stored = None
        for task in store.tasks(unpublished=True):
            if (store.files.path(task.place.file), task.start) == (file.path, start):
                stored = self.model.stored.get(task.task_id.hex())
                if stored is not None and len(stored) != task.size:
                    stored = None  # New content is on its way, and the node still gives the old.
        matches = stored is None or data == stored[offset : offset + len(data)]
        if not matches and not file.is_corrupt(start + offset, len(data)):
            self._report(f"{name} serves wrong bytes at {offset} of {file.path}")

    def check_outputs(self, name: str, disk: SimDisk) -> None:
        """Something changed on a disk: no output is there in part."""
        if self._entries_created.get(name) == disk.medium.entries_created:
            return  # nothing new can stand there
        self._entries_created[name] = disk.medium.entries_created
        for output in self._outputs:
            if output.machine == name and not output.seen:
                self._check_output(output, disk)

    def check_ring_agreement(self, viewer: str, epoch: str, replicas: Replicas) -> None:
        """Whom a node names as replicas of some tasks: all that see this ring name the same."""
        if self._replicas.setdefault(epoch, replicas) != replicas:
            self._report(f"{viewer} names other replicas than another node on the same ring")

    def record_incarnation(self, member: str, incarnation: int) -> int:
        """A member claims an incarnation; the highest that it ever did."""
        self.claimed[member] = max(self.claimed.get(member, 0), incarnation)
        return self.claimed[member]

    @contextmanager
    def track_output(self, name: str, path: PurePath, task: TaskKey) -> Iterator[ExportOutput]:
        """An export to `path` of a machine is under way."""
        output = ExportOutput(name, path, task)
        self._outputs.append(output)
        try:
            yield output
        finally:
            self._outputs.remove(output)

    def verify_output(self, output: ExportOutput, disk: SimDisk) -> bool:
        """Whether all of the content stands at the output; reports what is there in part."""
        output.seen = False
        return self._check_output(output, disk, is_new=True)

    def _check_output(self, output: ExportOutput, disk: SimDisk, *, is_new: bool = False) -> bool:
        """Whether something stands there. What is new was verified; later it may rot."""
        if disk.stat(output.path) is None:
            return False
        output.seen = True
        with disk.suspend_faults():
            found: Content = read_content(disk, output.path)
        expected = self.model.trees.get(output.task, self.model.contents.get(output.task))
        may_be_wrong = not is_new and disk.has_corruption(output.path)
        if found != expected and not output.is_reported and not may_be_wrong:
            output.is_reported = True
            self._report(
                f"the export of {output.task[0]!r} on {output.machine} has wrong or missing bytes"
            )
        return True


def write_tree(disk: SimDisk, path: PurePath, tree: Tree) -> None:
    """Writes a folder."""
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
    """The file or folder at `path`."""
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
            found[f"{name} has a wrong mode"] = None
        part = read_content(disk, path / name)
        if isinstance(part, bytes):
            found[name] = part
        else:
            found.update(
                {f"{name}/{child}": value for child, value in part.items()} or {name: None}
            )
    return found


def _tar_to_tree(tar: bytes) -> Tree:
    """A tar as a tree; folders that are not empty are named by what is in them."""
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
