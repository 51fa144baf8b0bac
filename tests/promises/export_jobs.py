"""What one cell of the table of disturbed exports has: a name, its versions and an output."""

import os
import shutil
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from gossipcache.client.commands.export.plan import MIN_COMPARED_BYTES, Route
from gossipcache.errors import Interrupted
from gossipcache.home.default_home import find_checkout_root
from gossipcache.home.directory import Home
from gossipcache.model.ids import derive_task_id
from gossipcache.testing import LocalNode
from tests.e2e.cluster import LIMIT_S, list_open_files, wait_until
from tests.forkserver import PYTHON_MODULE_COMMAND, ForkedProcess
from tests.promises.routes import RouteLog

LEAF_BYTES = 32 * 1024
"""A throttled download gets its first piece at once, so it needs many. So does a patch."""
CHANGED_BYTES = MIN_COMPARED_BYTES
"""How much of a version is new."""
KEPT_BYTES = CHANGED_BYTES // 4
"""Enough to be worth reusing, and to make a selection without it a small one."""
HOOK = 'echo "hook $DIGEST"; read -r _ || true'
"""`follow` leaves the output alone until the test closes the hook's stdin."""

Files = dict[str, bytes]
"""Content by relative path, which is `.` for a single file."""


@dataclass(frozen=True, kw_only=True)
class Kind:
    """A kind of export, which is a row of the table."""

    routes: set[Route]
    """Those that it takes before it is disturbed."""
    command: Literal["export", "follow", "get"] = "export"
    is_directory: bool = True
    has_old_version: bool = True
    keeps_file: bool = True
    """Whether the versions of a directory have a file in common."""
    is_patched: bool = False
    inner_path: str = ""
    include: tuple[str, ...] = ()
    free_bytes: int | None = None
    """If set, the export is first refused on a full disk. The user then frees this much."""

    def select(self, files: Files) -> Files:
        """Return what this kind of export writes of a version."""
        return {
            str(Path(path).relative_to(self.inner_path)): data
            for path, data in files.items()
            if Path(path).is_relative_to(self.inner_path)
            and (not self.include or Path(path).parts[0] in self.include)
        }


class Command:
    """A running `export`, `follow` or `get`. It is killed when `stack` closes."""

    def __init__(self, directory: Path, home: Path, words: list[str], stack: ExitStack) -> None:
        self._directory = directory
        self.route_log = RouteLog(directory / "routes")
        module = [*PYTHON_MODULE_COMMAND, "tests.promises.observed_command"]
        read_fd, write_fd = os.pipe()
        self.stdin = stack.enter_context(open(write_fd, "wb"))  # noqa: SIM115
        with open(read_fd, "rb") as stdin, open(directory / "printed", "ab") as printed:
            self.process = ForkedProcess(
                [*module, directory, home, *words],
                stdin=stdin,
                stdout=printed,
                stderr=printed,
                env=os.environ,
            )
        stack.callback(self.process.wait)
        stack.callback(self.process.kill)

    @property
    def printed(self) -> str:
        return (self._directory / "printed").read_text()

    @property
    def phase(self) -> str | None:
        """The phase in which the first content arrived."""
        path = self._directory / "phase"
        return path.read_text() if path.exists() else None

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    @property
    def has_succeeded(self) -> bool:
        return self.process.poll() == 0 or "hook " in self.printed

    @property
    def has_finished(self) -> bool:
        """Whether it has exited, or is a `follow` that has written a version."""
        return not self.is_running or self.has_succeeded

    @property
    def is_queued(self) -> bool:
        """Whether it waits for another command. `get` does not say so, but has opened the lock."""
        if "waiting for another export" in self.printed:
            return True
        try:
            return any(path.endswith("/.lock") for path in list_open_files(self.process.pid))
        except FileNotFoundError, PermissionError:  # It has exited.
            return False

    def finish(self) -> None:
        wait_until(lambda: self.has_finished, "the command finishes")

    def check_no_bug_report(self) -> None:
        """Check that it has not crashed, and that it gives a reason if it has failed."""
        exit_code, printed = self.process.poll(), self.printed
        assert "Traceback" not in printed, printed
        assert "this is a bug" not in printed, printed
        if exit_code is not None and 0 < exit_code < Interrupted.exit_code:
            assert "error: " in printed, printed


class Job:
    """A name that `holder` publishes, and that commands on `worker` write to one output.

    Attributes:
        versions: All that have been published, also under other names.
        current: What the name refers to, or None if it is deleted.
        commands: All that have been started.
    """

    def __init__(
        self, name: str, kind: Kind, directory: Path, holder: LocalNode, worker: LocalNode
    ) -> None:
        self.name = name
        self.kind = kind
        self.holder = holder
        self.worker = worker
        self.output = directory / "outputs" / "output"
        self.backup = directory / "backup"
        self.versions: list[Files] = []
        self.current: Files | None = None
        self.commands: list[Command] = []
        self._directory = directory
        self._stack = ExitStack()
        self.output.parent.mkdir(parents=True)

    def close(self) -> None:
        self._stack.close()

    def publish(self) -> str:
        """Replace the name with a new version, and return its digest."""
        digest = self.import_version(self.holder, self.name)
        self.current = self.versions[-1]
        return digest

    def import_version(self, node: LocalNode, name: str) -> str:
        """Import a new version under any name, and return its digest."""
        source = self._directory / f"source-{len(self.versions)}"
        self.versions.append(self._make_version())
        write_files(source, self.versions[-1])
        return node.import_file(source, name, replace=True, timeout_s=LIMIT_S).digest

    def _make_version(self) -> Files:
        if not self.kind.is_directory:
            return {".": os.urandom(CHANGED_BYTES)}
        number = len(self.versions)
        weights, shard = os.urandom(CHANGED_BYTES // 2), os.urandom(CHANGED_BYTES // 2)
        if not self.kind.keeps_file:
            # An export uses paths to check a kept file, and to sync before it deletes a leftover.
            # Without either, it cannot notice by accident that the output has moved.
            return {"weights": weights, "sub/shard": shard}
        kept = self.versions[0]["kept"] if self.versions else os.urandom(KEPT_BYTES)
        if self.kind.is_patched:  # Half of each leaf stays, which only a patch can make use of.
            half, shard = LEAF_BYTES // 2, b"shard"
            old = self.versions[0]["weights"] if self.versions else os.urandom(CHANGED_BYTES)
            starts = range(0, CHANGED_BYTES, LEAF_BYTES)
            weights = b"".join(old[start : start + half] + os.urandom(half) for start in starts)
        # A shard of another name shows whether the files of two versions were mixed.
        return {
            "kept": kept,
            "weights": weights,
            "sub/config": b"%d" % number,
            f"sub/shard-{number}": shard,
        }

    def start(
        self, command: str | None = None, name: str | None = None, free_bytes: int | None = None
    ) -> Command:
        """Start the command of this kind, or another `command` or `name` with the same options."""
        kind = self.kind
        words = [command or kind.command, str(Path(name or self.name, kind.inner_path))]
        if words[0] != "get":
            words += [str(self.output), "--delete", *(f"--include={top}" for top in kind.include)]
        if words[0] == "follow":
            words += ["--exec", HOOK]
        directory = self._directory / f"command-{len(self.commands)}"
        directory.mkdir()
        free_bytes = kind.free_bytes if free_bytes is None else free_bytes
        if free_bytes is not None and self.commands:  # The first version had room.
            (directory / "free-bytes").write_text(str(free_bytes))
        self.commands.append(Command(directory, self.worker.home, words, self._stack))
        return self.commands[-1]

    def run(self) -> None:
        """Run the command undisturbed, and check that it writes the current version."""
        command = self.start()
        command.finish()
        assert command.has_succeeded, command.printed
        self.check_up_to_date(command)
        command.process.kill()
        command.stdin.close()

    def check_up_to_date(self, command: Command) -> None:
        assert self.current is not None
        found = self.identify(self.read_output())
        assert found == self.versions.index(self.current), command.printed

    def read_output(self) -> Files:
        """Read the output. That of `get` is the path that the last successful one has printed."""
        if self.kind.command != "get":
            return read_files(self.output)
        printed = [command.printed for command in self.commands if command.has_succeeded]
        return read_files(Path(printed[-1].splitlines()[-1])) if printed else {}

    def identify(self, files: Files) -> int | str:
        """Return the number of the version that `files` are, or else describe them."""
        for number, version in enumerate(self.versions):
            if files == self.kind.select(version):
                return number
        return f"a mix with {sorted(files)}" if files else "nothing"

    def list_litter(self) -> list[Path]:
        """Return the temporary files that remain, and whatever else is beside the output."""
        if self.kind.command != "get":
            beside = [path for path in self.output.parent.iterdir() if path != self.output]
            return [*beside, *self._directory.rglob(".gossipcache*")]
        root = find_checkout_root(Home(self.worker.home)) / derive_task_id(self.name, "").hex()
        return [*root.rglob(".gossipcache*"), *root.rglob(".staged")]


def read_files(path: Path) -> Files:
    """Read a file or a directory, without the temporary files of an export."""
    return {
        str(file.relative_to(path)): file.read_bytes()
        for file in (path, *path.rglob("*"))
        if file.is_file() and ".gossipcache" not in str(file.relative_to(path))
    }


def write_files(root: Path, files: Files) -> None:
    for path, data in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(data)


def remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
