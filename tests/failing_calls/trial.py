"""One run of a row: its directories, its nodes, and what the user has at each moment."""

import shlex
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.files.stat_cache import CLOCK_TICK_NS
from tests.failing_calls.disk import FailingDisk, Fault
from tests.failing_calls.processes import Outcome, SupervisedNode, spawn_command, wait_for_outcome
from tests.failing_calls.rows import DiskName, Row
from tests.failing_calls.trees import (
    NEW,
    OLD,
    LargeFile,
    Tree,
    move_below,
    read_tree,
    write_tree,
)
from tests.fakes.hosts import FakeHosts

RECOVERY_LIMIT_S = 120.0
"""How soon after the disk's return a node has to work again, without a command."""
RETRY_INTERVAL_S = 0.2
READ_TIMEOUT_S = 5.0

STOCK = ("new", "large", "linked", "small")
"""The entries that every node starts with. A shared node also has `model`, tagged old and new."""
WATCHED_ENTRIES = (*STOCK, "mine")

State = Mapping[str, bytes | str | Tree]
"""All that the user has. Each file and each entry is one item, which may change only as a whole."""


def import_stock(node: SupervisedNode, sources: Path) -> None:
    """Import one entry of each kind that the store lays out differently."""
    write_tree(sources, move_below("new", NEW))
    write_tree(sources, {"large": LargeFile("large"), "linked": LargeFile("linked"), "small": b"s"})
    for name in STOCK:
        node.import_file(sources / name, name, link=name == "linked")


@contextmanager
def start_shared_node(directory: Path) -> Iterator[SupervisedNode]:
    """Yield a healthy node for the trials that leave its entries and settings alone."""
    with closing(SupervisedNode(directory, "shared")) as node:
        _require_success(node.start())
        sources = directory / "sources"
        import_stock(node, sources)
        write_tree(sources / "old", OLD)
        for tag in ("old", "new"):
            node.import_file(sources / tag, "model", tag=tag)
        yield node


@dataclass(frozen=True)
class Cell:
    """A row with one fault on one of its disks."""

    row: Row
    disk: DiskName
    fault: Fault

    def __str__(self) -> str:
        return f"{self.row.name}-{self.disk}-{self.fault.name}"


class Trial:
    """The surroundings in which call number `position` of a cell fails, or none if it is None."""

    def __init__(
        self, cell: Cell, position: int | None, directory: Path, shared_node: SupervisedNode
    ) -> None:
        self._row = cell.row
        self._directory = directory
        self._files = directory / "files"
        self._files.mkdir(parents=True)
        self._hosts = FakeHosts(directory / "hosts")
        self.is_node_faulty = cell.disk == "node"
        self._has_own_node = self.is_node_faulty or cell.row.changes_home
        self._node = SupervisedNode(directory, "node") if self._has_own_node else shared_node
        self._peer = SupervisedNode(directory, "peer")
        roots = {
            "files": self._files,
            "host": self._hosts.a / "data",
            "state": self._node.home.path,
            "node": self._node.home.path,
        }
        self.disk = FailingDisk(roots[cell.disk], cell.fault, position)

    @contextmanager
    def set_up(self) -> Iterator[None]:
        """Bring about the row's situation, and stop its processes at the end of the block."""
        with ExitStack() as stack:
            stack.callback(self._peer.close)
            if self._has_own_node:
                stack.callback(self._node.close)
                _require_success(self._start_node())
                import_stock(self._node, self._directory / "sources")
            elif self._node.home.checkouts_path.exists():
                # What earlier commands have left there would change the calls of this one.
                shutil.rmtree(self._node.home.checkouts_path)
            if any("{peer}" in step for step in (*self._row.setup, self._row.command)):
                _require_success(self._peer.start(join=self._node.address))
                self._node.expect_members(2)
                self._peer.expect_members(2)
            for step in self._row.setup:
                if isinstance(step, str):
                    _require_success(self.run(step))
                else:
                    write_tree(self._files, step)
                    time.sleep(CLOCK_TICK_NS / 10**9)  # Younger files are not remembered.
            yield

    def run_with_fault(self) -> Outcome:
        """Run the row's command while the disk is armed."""
        if self._row.command == "node start":
            _require_success(self._node.stop())
        with self.disk.arm():
            return self.run(self._row.command, None if self.is_node_faulty else self.disk)

    def run(self, command: str, disk: FailingDisk | None = None) -> Outcome:
        """Run a command. Its output has paths relative to the trial, so that it can be compared."""
        if command == "node start":
            return self._start_node()
        if command == "node stop":
            return self._node.stop()
        log_path = self._directory / "command.log"
        with spawn_command(
            self._expand(command),
            home=self._node.home,
            cwd=self._files,
            log_path=log_path,
            disk=disk,
        ) as process:
            outcome = wait_for_outcome(process, log_path)
        if command.startswith("get ") and outcome.exit_code == 0:
            self._copy_checkout(Path(outcome.output.splitlines()[-1]))
        return Outcome(outcome.exit_code, outcome.output.replace(f"{self._directory}/", ""))

    def ensure_node_running(self) -> None:
        """Start the node if the row's command may have left it stopped. Nothing else may."""
        if self._node.is_running:
            return
        output = self._node.output_path.read_text()
        assert self._row.command in ("node start", "node stop"), f"the node has died: {output}"
        self.restart_node()

    def restart_node(self) -> None:
        """Kill the node and start it again, so that it knows only what is on its disk."""
        output = self._node.output_path.read_text()
        assert "this is a bug" not in output, f"the node reports a bug: {output}"
        join = self._peer.address if self._peer.is_running else None
        _require_success(self._node.start(join=join))

    def read_state(self) -> State:
        """Return the user's files and, if they are at stake, the node's settings and entries."""
        state: dict[str, bytes | str | Tree] = {}
        for root in (self._files, self._hosts.a / "data"):
            prefix = root.relative_to(self._directory)
            state |= {f"{prefix}/{name}": content for name, content in read_tree(root).items()}
        if not self._has_own_node:
            return state
        if self._node.home.config_path.exists():
            state["the settings"] = self._node.home.config_path.read_bytes()
        for name in WATCHED_ENTRIES:
            entry = self._read_entry(name)
            if entry is not None:
                state[f"the entry {name}"] = entry
        return state

    def _read_entry(self, name: str) -> Tree | None:
        """Return the content of an entry, or None if the name does not exist."""
        deadline = time.monotonic() + RECOVERY_LIMIT_S
        while True:
            try:
                return self._export_entry(name)
            except EntryNotFound:
                return None
            except GossipcacheError as error:
                if time.monotonic() > deadline:
                    raise AssertionError(f"lost the entry {name}: {error}") from None
            time.sleep(RETRY_INTERVAL_S)

    def _export_entry(self, name: str) -> Tree:
        with tempfile.TemporaryDirectory(dir=self._directory) as directory:
            self._node.export(name, Path(directory, name), timeout_s=READ_TIMEOUT_S)
            return read_tree(Path(directory))

    def _start_node(self) -> Outcome:
        return self._node.start(self.disk if self.is_node_faulty else None)

    def _expand(self, command: str) -> list[str]:
        program = Path(sys.executable).with_name("gossipcache")
        ssh = shlex.join(["--rsh", self._hosts.rsh, "--remote-command", str(program)])
        return shlex.split(command.format(peer=shlex.quote(str(self._peer.home.path)), ssh=ssh))

    def _copy_checkout(self, checkout: Path) -> None:
        """Put what `get` has returned among the user's files, where it is judged like an export."""
        assert checkout.is_dir(), f"false success: {checkout} does not exist"
        copy = self._files / "checkout"
        if copy.exists():
            shutil.rmtree(copy)
        write_tree(copy, read_tree(checkout))


def _require_success(outcome: Outcome) -> None:
    assert outcome.exit_code == 0, f"it fails on a healthy disk: {outcome.output}"
