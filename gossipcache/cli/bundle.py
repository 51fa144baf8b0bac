"""`doctor --bundle`: an archive with what a bug report needs, and without secrets."""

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
from dataclasses import asdict
from importlib.metadata import distributions
from pathlib import Path
from typing import Any

from gossipcache.client.api import ControlClient
from gossipcache.client.autostart import read_settings
from gossipcache.errors import Conflict, GossipcacheError, from_os_error
from gossipcache.home.directory import Home
from gossipcache.model.version import __version__

MAX_LOG_BYTES = 2**20
"""The end of the log that goes into the archive."""
ASK_TIMEOUT_S = 5.0
ASKED = ("status", "members", "ring", "cluster", "limits", "followed")
"""The paths below `/v1/` whose answers go into the archive."""
LONG_WORD = 8

_SECRET = re.compile(r"\bg[cs]1-[a-z2-7]+|(?<=://)[^/@\s\"]+(?=@)")
"""Codes for new machines and for `get`, and passwords in addresses."""


def write_bundle(home: Home, target: Path, checks: object) -> None:
    """Writes the archive to a new file. `checks`: the findings of `doctor`. Raises `Conflict` if
    the file exists, and other errors if it cannot be written."""
    parts = {
        "machine.json": _machine(),
        "checks.json": checks,
        "settings.json": _settings(home),
        **{f"{name}.json": _answer(home, name) for name in ASKED},
    }
    texts = {name: json.dumps(part, indent=1) + "\n" for name, part in parts.items()}
    texts["node.log"] = _end_of_log(home.log_path)
    secrets = _secrets(home)
    whole = io.BytesIO()
    with tarfile.open(fileobj=whole, mode="w:gz") as archive:
        for name, text in texts.items():
            data = _without(secrets, text).encode(errors="backslashreplace")
            entry = tarfile.TarInfo(f"gossipcache-report/{name}")
            entry.size, entry.mtime = len(data), int(time.time())
            archive.addfile(entry, io.BytesIO(data))
    try:
        with target.open("xb") as file:
            file.write(whole.getvalue())
    except FileExistsError as error:
        raise Conflict(f"{target} exists already", "name another file") from error
    except OSError as error:
        raise from_os_error(error) from error


def _machine() -> dict[str, Any]:
    found = {one.metadata["Name"]: one.version for one in distributions()}
    return {
        "gossipcache": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "processors": os.cpu_count(),
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "packages": dict(sorted(found.items())),
    }


def _settings(home: Home) -> object:
    try:
        settings = read_settings(home, {})
        return [asdict(setting) | {"value": setting.json_value} for setting in settings]
    except GossipcacheError as error:
        return {"error": error.message}


def _answer(home: Home, name: str) -> object:
    try:
        return ControlClient(home).call("GET", f"/v1/{name}", timeout_s=ASK_TIMEOUT_S)
    except GossipcacheError as error:
        return {"error": error.message}


def _end_of_log(path: Path) -> str:
    try:
        with path.open("rb") as log:
            log.seek(max(0, path.stat().st_size - MAX_LOG_BYTES))
            return log.read().decode(errors="replace")
    except OSError as error:
        return f"{error}\n"


def _secrets(home: Home) -> list[str]:
    """The tokens of this node. Nothing should write them anywhere; this makes sure."""
    secrets = list[str]()
    with suppress(OSError, UnicodeDecodeError):
        secrets.append(home.token_path.read_text())
    with suppress(GossipcacheError, OSError):
        if (tokens := read_settings(home, {})["gateway.tokens"]) is not None:
            for line in Path(tokens).read_text(errors="replace").splitlines():
                words = [] if line.lstrip().startswith("#") else line.split()
                # A wrong line can have a token anywhere. Short words are also in ordinary texts.
                secrets += [*words[1:2], *(word for word in words if len(word) >= LONG_WORD)]
    return [secret.strip() for secret in secrets if secret.strip()]


def _without(secrets: Iterable[str], text: str) -> str:
    for secret in secrets:
        text = text.replace(secret, "[secret]")
    return _SECRET.sub("[secret]", text)
