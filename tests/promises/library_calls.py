"""One call for each public method of `Cache`, for the table in `test_library.py`."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from gossipcache import Cache

LARGE_BYTES = 8 * 2**20
"""More than the buffers of a socket hold."""


@dataclass(frozen=True)
class Call:
    """The arguments of a row.

    The entries "file" and "tree" are on another machine. `directory` is empty, and `sources` has a
    "file" and a "tree" to import.
    """

    cache: Cache
    timeout_s: float
    directory: Path
    sources: Path

    def __call__(self, method: str, *arguments: object, **options: object) -> Any:
        return getattr(self.cache, method)(*arguments, timeout_s=self.timeout_s, **options)


class Row(NamedTuple):
    run: Callable[[Call], object]
    needs_holder: bool = False
    """Whether the call cannot succeed without the other machine."""
    probes_holder: bool = False
    """Whether the call may report a silent holder before its timeout."""


def _write(call: Call) -> None:
    with call("open", "written", "wb") as file:
        file.write(bytes(LARGE_BYTES))


def _read(call: Call) -> None:
    with call("open", "file") as file:
        file.read()


ROWS = {
    "import_file": Row(lambda call: call("import_file", call.sources / "file", "a", copies=2)),
    "import_file of a directory": Row(lambda call: call("import_file", call.sources / "tree", "b")),
    "import_bytes": Row(lambda call: call("import_bytes", bytes(LARGE_BYTES), "c")),
    "import_files": Row(lambda call: call("import_files", [(call.sources / "file", "d")])),
    "get": Row(lambda call: call("get", "file"), needs_holder=True),
    "get of a directory": Row(lambda call: call("get", "tree"), needs_holder=True),
    "get_or_create": Row(lambda call: call("get_or_create", "file", Path.touch)),
    "read": Row(lambda call: call("read", "file"), needs_holder=True),
    "read_many": Row(lambda call: call("read_many", ["file", "tree/file"])),
    "open": Row(_read, needs_holder=True),
    "open for writing": Row(_write),
    "files": Row(lambda call: call("files", "tree"), needs_holder=True),
    "snapshot": Row(
        lambda call: call("snapshot", "tree")["file"], needs_holder=True, probes_holder=True
    ),
    "export": Row(lambda call: call("export", "file", call.directory / "out"), needs_holder=True),
    "export_files": Row(lambda call: call("export_files", [("file", call.directory / "out")])),
    "exists": Row(lambda call: call("exists", "file")),
    "stat": Row(lambda call: call("stat", "file")),
    "watch": Row(lambda call: next(call("watch", "never"))),
    "history": Row(lambda call: call("history", "file")),
    "push": Row(lambda call: call("push", "pushed")),
    "copy": Row(lambda call: call("copy", "file", "e")),
    "move": Row(lambda call: call("move", "moved", "f")),
    "rollback": Row(lambda call: call("rollback", "rolled-back")),
    "delete": Row(lambda call: call("delete", "deleted")),
    "delete_prefix": Row(lambda call: call("delete_prefix", "prefix/")),
    "pin": Row(lambda call: call("pin", "tree"), needs_holder=True),
    "unpin": Row(lambda call: call("unpin", "pushed")),
    "pins": Row(lambda call: call("pins")),
    "list": Row(lambda call: call("list")),
    "usage": Row(lambda call: call("usage")),
    "gc": Row(lambda call: call("gc")),
    "status": Row(lambda call: call("status")),
    "members": Row(lambda call: call("members")),
}
"""The first word of each key is the method."""

METHODS_THAT_NEVER_WAIT = {"close"}
