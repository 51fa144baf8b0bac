"""Run one operation through the library or the command line, and record what happened."""

from __future__ import annotations

import json
import shutil
import tempfile
import traceback
from pathlib import Path
from typing import Any

import msgspec

from gossipcache.client.http import warning_handler
from gossipcache.errors import GossipcacheError
from tests.faults.content import identify_bytes, identify_path, write_content
from tests.faults.history import CORRUPT, History, Operation, OperationKind, Stopwatch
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

    def has_acknowledged(self, digest: str) -> bool:
        """Return whether any client has successfully written or read this content."""
        return any(op.is_acknowledged and op.digest == digest for op in self._history.operations)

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
        is passed to `--digest` or `--if-digest`.
        """
        path = Path(tempfile.mkdtemp(dir=self._scratch)) / "content"
        if label:
            write_content(path, label, is_directory=name == DIRECTORY_NAME)
        expected, digest = (condition.value, condition.digest) if condition else (None, None)
        start_s = self._stopwatch.elapsed_s()
        op = Operation(kind, name, self.host.name, start_s, value=label, expected=expected)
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
        if failure := result.get("error"):
            op.outcome, op.error = failure["code"], failure["message"]
        else:
            op.digest = result.get("digest")
            op.warnings = tuple(dict.fromkeys((*warnings, *result.get("warnings", ()))))
            op.copies = result["copies"] if label else 0
            if kind.startswith("export"):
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
        importing: list[str | Path] = ["import", path, f"--copies={COPIES}"]
        exporting: list[str | Path] = ["export", "--output", path]
        arguments: dict[str, list[str | Path]] = {
            "create": importing,
            "replace": [*importing, "--replace"],
            "swap": [*importing, f"--if-digest={digest}"],
            "delete": ["delete", "--yes"],
            "export": exporting,
            "export-digest": [*exporting, f"--digest={digest}"],
            "export-local": [*exporting, "--local"],
        }
        process = self.host.run_command(*arguments[op.kind], "--cid", op.name, "--no-start")
        op.exit_code = process.returncode
        if "Traceback" in process.stderr:
            raise RuntimeError(process.stderr)
        # A partial delete prints its result, and then the error.
        lines = [line for line in process.stderr.splitlines() if line.startswith("{")]
        result: dict[str, Any] = json.loads([*process.stdout.splitlines(), *lines][-1])
        return result
