"""Build the support bundle that `doctor --bundle` writes for bug reports."""

from __future__ import annotations

import io
import json
import os
import platform
import re
import tarfile
import time
from collections.abc import Iterable
from contextlib import suppress
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

from gossipcache.client.api import ControlClient
from gossipcache.client.autostart import read_settings
from gossipcache.errors import Conflict, GossipcacheError
from gossipcache.home.directory import Home
from gossipcache.model.version import __version__

MAX_LOG_BYTES = 2**20
REQUEST_TIMEOUT_S = 5.0
BUNDLED_ENDPOINTS = ("status", "members", "ring", "cluster", "limits", "pins")
"""The control API endpoints under `/v1/` whose responses are included."""
MIN_SECRET_LENGTH = 8

_SECRET_PATTERN = re.compile(r"\bg[cs]1-[a-z2-7]+|\bhf_\w{30,}|(?<=://)[^/@\s\"]+(?=@)")
"""Matches invite tokens, transfer codes, Hub tokens and credentials in URLs."""


def write_bundle(home: Home, target: Path, checks: object) -> None:
    """Write a gzipped tar archive of `checks`, the node's state and its log, without secrets.

    Raises:
        Conflict: `target` already exists.
    """
    parts = {
        "machine.json": _collect_system_info(),
        "checks.json": checks,
        "settings.json": _collect_settings(home),
        **{f"{name}.json": _query_endpoint(home, name) for name in BUNDLED_ENDPOINTS},
    }
    texts = {name: json.dumps(part, indent=1) + "\n" for name, part in parts.items()}
    texts["node.log"] = _read_log_tail(home.log_path)
    secrets = _read_secrets(home)
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        for name, text in texts.items():
            data = _redact(secrets, text).encode(errors="backslashreplace")
            entry = tarfile.TarInfo(f"gossipcache-report/{name}")
            entry.size, entry.mtime = len(data), int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    try:
        with target.open("xb") as file:
            file.write(buffer.getvalue())
    except FileExistsError as error:
        raise Conflict(f"{target} already exists", "choose another path for --bundle") from error


def _collect_system_info() -> dict[str, Any]:
    versions = {package.metadata["Name"]: package.version for package in distributions()}
    return {
        "gossipcache": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "processors": os.cpu_count(),
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "packages": dict(sorted(versions.items())),
    }


def _collect_settings(home: Home) -> object:
    try:
        settings = read_settings(home, {})
        return [setting.to_json() for setting in settings]
    except GossipcacheError as error:
        return {"error": error.message}


def _query_endpoint(home: Home, name: str) -> object:
    try:
        return ControlClient(home).call("GET", f"/v1/{name}", timeout_s=REQUEST_TIMEOUT_S)
    except GossipcacheError as error:
        return {"error": error.message}


def _read_log_tail(path: Path) -> str:
    try:
        with path.open("rb") as log:
            log.seek(max(0, path.stat().st_size - MAX_LOG_BYTES))
            return log.read().decode(errors="replace")
    except OSError as error:
        return f"{error}\n"


def _read_secrets(home: Home) -> list[str]:
    """Return the gateway's access tokens, so that they can be redacted if they were ever logged."""
    secrets = list[str]()
    with suppress(GossipcacheError, OSError):
        tokens = read_settings(home, {})["gateway.tokens"]
        if tokens is not None:
            for line in Path(tokens).read_text(errors="replace").splitlines():
                words = [] if line.lstrip().startswith("#") else line.split()
                # In a malformed line the token could be any word. Skip short words, because
                # redacting them would mangle ordinary text.
                secrets += [
                    *words[1:2],
                    *(word for word in words if len(word) >= MIN_SECRET_LENGTH),
                ]
    return [secret.strip() for secret in secrets if secret.strip()]


def _redact(secrets: Iterable[str], text: str) -> str:
    for secret in secrets:
        text = text.replace(secret, "[secret]")
    return _SECRET_PATTERN.sub("[secret]", text)
