"""The situations of the sweep. A row says what to do; its run without a fault says what results.

Commands run in an empty directory, beside a node that has the entries of `trial.STOCK`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from gossipcache.schedule.scheduler import PARENT_BAN_BACKOFF
from tests.failing_calls.disk import (
    DENIED_ONCE,
    EIO_ONCE,
    FULL,
    READ_ONLY,
    UNREADABLE,
    Fault,
)
from tests.failing_calls.trees import NEW, OLD, UPDATE, LargeFile, TreeChanges, move_below

DiskName = Literal["files", "state", "host", "node"]
"""Where the fault is, and who meets it.

- `files`: the command, in the user's directory.
- `state`: the command, in what it keeps in the home.
- `host`: the other end of `send`, in its output.
- `node`: the node, in its home.
"""


@dataclass(frozen=True)
class Row:
    """A command in a situation.

    A command is what follows `gossipcache`, or `get NAME` for the library. It may contain `{peer}`
    for the home of a second node, and `{ssh}` for the options that reach the host `a`.
    """

    name: str
    command: str
    setup: Sequence[str | TreeChanges] = ()
    """The commands to run and the files to write beforehand."""
    disks: Sequence[DiskName] = ("files", "state")
    is_refused: bool = False
    """Whether the command must fail and change nothing, even on a healthy disk."""
    follow_up: str | None = None
    """A command that runs after the fault, and might act on a wrong conclusion. It may fail."""
    changes_home: bool = False
    """Whether an entry or a setting changes, so that no other run may use the same node."""
    in_ci: Sequence[tuple[DiskName, Fault]] = ()
    """The cells that could lose data, and therefore run in CI too."""


LOOSE_FILE: TreeChanges = {"data/notes.txt": b"the only copy"}
"""Only the record of an earlier export tells the guard of `--delete` that this is not ours."""
SHARED_DIRECTORY: TreeChanges = {**LOOSE_FILE, "data/thesis/chapter": b"the only copy too"}
"""The user meant `data/`, and has forgotten the slash."""
HOST_DATA = "../hosts/a/data"

COMMAND_ROWS = (
    Row("import-directory", "import model -i mine", [move_below("model", NEW)], changes_home=True),
    Row(
        "import-replace",
        "import model -i mine --replace",
        [move_below("model", OLD), "import model -i mine", move_below("model", UPDATE)],
        changes_home=True,
    ),
    Row("import-link", "import mine --link", [{"mine": LargeFile("mine")}], changes_home=True),
    Row("export-directory", "export new model"),
    Row("export-over-file", "export large out --overwrite --sync", [{"out": b"the old version"}]),
    Row(
        "export-delete",
        "export model -t new model --delete --exclude logs",
        ["export model -t old model", {"model/logs/run": b"excluded"}],
    ),
    Row(
        "export-onto-edit",
        "export new model",
        [{"model/config": b"the user's edit", "model/license": b"unchanged"}],
        is_refused=True,
        in_ci=[("files", EIO_ONCE)],
    ),
    Row(
        "guard",
        "export new data --delete",
        [SHARED_DIRECTORY],
        is_refused=True,
        in_ci=[("files", EIO_ONCE), ("files", DENIED_ONCE)],
    ),
    Row(
        "guard-after-export",
        "export new data --delete",
        [SHARED_DIRECTORY, "export new data"],
        is_refused=True,
    ),
    Row(
        "guard-after-fault",
        "export new data",
        [SHARED_DIRECTORY],
        follow_up="export new data --delete",
    ),
    Row(
        "loose-file-after-export",
        "export new data --delete",
        [LOOSE_FILE, "export new data"],
        is_refused=True,
        in_ci=[("state", EIO_ONCE)],
    ),
    Row(
        "loose-file-after-fault",
        "export new data",
        [LOOSE_FILE],
        follow_up="export new data --delete",
        in_ci=[("state", FULL), ("state", READ_ONLY)],
    ),
    Row("get", "get new", disks=["state"]),
    Row(
        "send-delete",
        "send model --hosts a --to data {ssh} --delete",
        [
            move_below("model", NEW),
            move_below(f"{HOST_DATA}/model", OLD),
            {f"{HOST_DATA}/notes.txt": b"the only copy"},
        ],
        disks=["files", "host"],
    ),
    Row(
        "config-set",
        "config set store.quota_bytes 60GiB",
        ["config set store.quota_bytes 50GiB"],
        disks=["state"],
        changes_home=True,
    ),
)

NODE_ROWS = (
    Row("node-starts", "node start", disks=["node"], in_ci=[("node", UNREADABLE)]),
    Row("node-stops", "node stop", disks=["node"]),
    Row("node-imports", "import mine", [{"mine": LargeFile("mine")}], disks=["node"]),
    Row(
        "node-replaces",
        "import model -i mine --replace",
        [move_below("model", OLD), "import model -i mine", move_below("model", UPDATE)],
        disks=["node"],
    ),
    Row("node-deletes", "delete large", disks=["node"]),
    Row("node-exports", "export new model", disks=["node"]),
    Row(
        "node-verifies",
        "verify",
        disks=["node"],
        follow_up="gc --all",
        in_ci=[("node", UNREADABLE)],
    ),
    Row(
        "node-downloads",
        "export mine out --timeout 4s",
        [
            {"model/weights": LargeFile("mine"), "model/a": b"a"},
            "--home {peer} import model -i mine",
        ],
        disks=["node"],
    ),
    Row(
        "node-serves",
        # A holder whose read fails within a piece can only close the connection. The reader learns
        # why when it connects again, so it needs time to outlast the ban.
        f"--home {{peer}} export new out --timeout {PARENT_BAN_BACKOFF.first_s + 4:g}s",
        disks=["node"],
    ),
)

ROWS = (*COMMAND_ROWS, *NODE_ROWS)
