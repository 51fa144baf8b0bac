"""Install this build on a host, as a wheel that `install_script` puts into a virtualenv."""

from __future__ import annotations

import importlib.metadata
import io
import shlex
import tomllib
import zipfile
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path

import trio

from gossipcache.errors import UnsupportedVersion
from gossipcache.model.version import __version__
from gossipcache.ssh import install_script, messages
from gossipcache.ssh.launcher import VENV_PATH, Launcher
from gossipcache.system.build import compute_build_id

_PACKAGE = Path(__file__).parent.parent
_WHEEL_FILE = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
_BOOTSTRAP = (
    "import json, signal, sys; "
    "signal.alarm(300); "  # A link that dies during the upload does not close stdin.
    'request = json.loads(sys.stdin.readline().partition(":")[2]); '
    "signal.alarm(0); "
    'exec(request["script"])'
)
"""Runs the script of an `Install` message."""


async def ensure_installed(launcher: Launcher, host: str, on_install: Callable[[], None]) -> None:
    """Install this build on `host` unless it has it. `on_install` is called beforehand."""
    with suppress(UnsupportedVersion):
        async with launcher.connect(host) as connection:
            await connection.receive(messages.Hello)
            return
    on_install()
    request = await trio.to_thread.run_sync(_build_request)
    async with launcher.run_script(host, _build_shell_script()) as connection:
        await connection.send(request)
        await connection.receive(messages.Done)


def _build_shell_script() -> str:
    failure = messages.Failed(
        UnsupportedVersion.code,
        "cannot install gossipcache: python3 is missing",
        "install Python 3.11 or later on the host",
    )
    line = messages.encode_message(failure).decode().strip()
    venv = VENV_PATH.format(build_id=compute_build_id())
    return (
        f"command -v python3 >/dev/null || {{ echo {shlex.quote(line)}; exit; }}; "
        f"exec python3 -I -c {shlex.quote(_BOOTSTRAP)} {venv}"
    )


@cache
def _build_request() -> messages.Install:
    return messages.Install(Path(install_script.__file__).read_text(), *build_wheel())


def build_wheel() -> tuple[str, bytes]:
    """Repack the running package, and return the file name and the content of the wheel.

    The wheel has no entry points, because `install_script` writes the command itself.
    """
    stem = f"gossipcache-{__version__}"
    metadata = f"Metadata-Version: 2.1\nName: gossipcache\nVersion: {__version__}\n"
    metadata += "".join(f"Requires-Dist: {requirement}\n" for requirement in _list_requirements())
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, strict_timestamps=False) as wheel:
        # An editable installation does not record its files, so we have to look for them.
        for path in _PACKAGE.rglob("*"):
            if path.is_file() and path.suffix != ".pyc":
                wheel.write(path, path.relative_to(_PACKAGE.parent))
        wheel.writestr(f"{stem}.dist-info/METADATA", metadata)
        wheel.writestr(f"{stem}.dist-info/WHEEL", _WHEEL_FILE)
        record_name = f"{stem}.dist-info/RECORD"
        names = [*wheel.namelist(), record_name]
        wheel.writestr(record_name, "".join(f"{name},,\n" for name in names))
    return f"{stem}-py3-none-any.whl", buffer.getvalue()


def _list_requirements() -> list[str]:
    # The metadata of an editable installation may be older than the source.
    with suppress(OSError, ValueError, KeyError):
        project = tomllib.loads((_PACKAGE.parent / "pyproject.toml").read_text())["project"]
        if project["name"] == "gossipcache":
            return list(project["dependencies"])
    try:
        return importlib.metadata.requires("gossipcache") or []
    except importlib.metadata.PackageNotFoundError:
        raise UnsupportedVersion(
            "cannot install gossipcache: this copy has no package metadata",
            "install it on this machine with pip, pipx or uv",
        ) from None
