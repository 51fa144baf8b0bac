"""Run one operation through the library or the command line, and record what happened."""

import json
import shutil
import tempfile
import traceback
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import GossipcacheError
from tests.faults.content import identify_bytes, identify_path, write_content
from tests.faults.history import (
    COPY_SUFFIX,
    CORRUPT,
    SINGLE_WRITER_PREFIX,
    History,
    Operation,
    OperationKind,
    Stopwatch,
)
from tests.faults.testbed import Host

COPIES = 2
DIRECTORY_NAME = "directory"
"""The name that holds a directory. All other names hold files."""
LIBRARY_ONLY_KINDS = ("get", "read")


class RecordingClient:
    """A client of one node that appends each of its operations to a history."""

    def __init__(self, host: Host, history: History, stopwatch: Stopwatch, scratch: Path) -> None:
        self.host = host
        self._history = history
        self._stopwatch = stopwatch
        self._scratch = scratch
        self._labels: dict[str, str] = {}
        """The labels of the single-writer imports of this client, by digest."""

    def has_replicated(self, digest: str) -> bool:
        """Return whether any write of this content has reported all its copies."""
        return any(op.digest == digest and op.copies >= COPIES for op in self._history.operations)

    def identify_tag(self, name: str, tag: str) -> str:
        """Return the label of a tag's content, without recording an operation."""
        with tempfile.TemporaryDirectory(dir=self._scratch) as directory:
            path = Path(directory, "content")
            self.host.cache.export(name, path, tag)
            return identify_path(path)

    def run(
        self,
        kind: OperationKind,
        name: str,
        *,
        label: str | None = None,
        condition: Operation | None = None,
        use_cli: bool = False,
    ) -> Operation:
        """Run an operation and return its record.

        An import writes the content of `label`. `condition` is an earlier operation, whose digest
        is passed to `--digest` or `--if-digest`. `copy` and `move` append `COPY_SUFFIX` to `name`.
        """
        path = Path(tempfile.mkdtemp(dir=self._scratch)) / "content"
        if label:
            write_content(path, label, is_directory=name == DIRECTORY_NAME)
        if label and name.startswith(SINGLE_WRITER_PREFIX):
            # `rollback` and `copy` report only a digest, perhaps that of an import that failed.
            self._labels[f"blake3:{blake3(path.read_bytes()).hexdigest()}"] = label
        expected, digest = (condition.value, condition.digest) if condition else (None, None)
        start_s = self._stopwatch.elapsed_s()
        op = Operation(kind, name, self.host.name, start_s, value=label, expected=expected)
        if kind in ("copy", "move"):
            op.source, op.name = name, name + COPY_SUFFIX
        self._history.operations.append(op)
        warnings: list[str] = []
        warning_handler.set(warnings.append)  # `get` and `read` have no result to carry them.
        try:
            call = (
                self._run_command
                if use_cli and kind not in LIBRARY_ONLY_KINDS
                else self._call_library
            )
            result = call(op, path, digest)
        except GossipcacheError as error:
            result = {"error": {"code": error.code, "message": error.message}}
        except Exception:
            result = {"error": {"code": "traceback", "message": traceback.format_exc()}}
        op.end_s = self._stopwatch.elapsed_s()
        op.warnings = tuple(dict.fromkeys((*warnings, *result.get("warnings", ()))))
        op.record_copies = result.get("record_copies")
        failure = result.get("error")
        if failure:
            op.outcome, op.error = failure["code"], failure["message"]
        else:
            op.digest = result.get("digest")
            if op.is_write and kind != "delete":
                op.copies = result["copies"]
                op.value = label or self._labels.get(result["digest"], CORRUPT)
            elif kind.startswith("export"):
                op.value = identify_path(path)
            op.outcome = "ok"
        shutil.rmtree(path.parent)
        return op

    def _call_library(self, op: Operation, path: Path, digest: str | None) -> dict[str, Any]:
        cache = self.host.cache
        result: object = {}
        match op.kind:
            case "create" | "replace" | "swap":
                replace = op.kind == "replace"
                result = cache.import_file(
                    path, op.name, copies=COPIES, replace=replace, if_digest=digest
                )
            case "delete":
                result = cache.delete(op.name)
            case "rollback":
                result = cache.rollback(op.name)
            case "copy" | "move":
                assert op.source is not None
                call = cache.copy if op.kind == "copy" else cache.move
                result = call(op.source, op.name, replace=True)
            case "export" | "export-digest" | "export-local":
                result = cache.export(op.name, path, digest=digest, local=op.kind == "export-local")
            case "read":
                op.value = identify_bytes(cache.read(op.name))
            case "get":
                op.value = self._get(op.name)
        fields: dict[str, Any] = msgspec.to_builtins(result)
        return fields

    def _get(self, name: str) -> str:
        """Identify the output of `Cache.get`. Retry if it is removed before we have read it."""
        for _ in range(10):
            path = self.host.cache.get(name)
            try:
                value = identify_path(path)
            except FileNotFoundError:
                continue
            if value != CORRUPT or path.exists():
                return value
        return CORRUPT

    def _run_command(self, op: Operation, path: Path, digest: str | None) -> dict[str, Any]:
        importing: list[str | Path] = ["import", path, "--cid", op.name, f"--copies={COPIES}"]
        exporting: list[str | Path] = ["export", "--cid", op.name, "--output", path]
        arguments: dict[str, list[str | Path]] = {
            "create": importing,
            "replace": [*importing, "--replace"],
            "swap": [*importing, f"--if-digest={digest}"],
            "delete": ["delete", op.name, "--yes"],
            "rollback": ["rollback", op.name],
            "copy": ["cp", f"{op.source}", op.name, "--replace"],
            "move": ["mv", f"{op.source}", op.name, "--replace"],
            "export": exporting,
            "export-digest": [*exporting, f"--digest={digest}"],
            "export-local": [*exporting, "--local"],
        }
        process = self.host.run_command(*arguments[op.kind], "--no-start")
        op.exit_code = process.returncode
        if "Traceback" in process.stderr:
            raise RuntimeError(process.stderr)
        lines = [line for line in process.stderr.splitlines() if line.startswith("{")]
        result: dict[str, Any] = {}
        for line in (*process.stdout.splitlines(), *lines):
            result |= json.loads(line)
        return result
