"""The host's side of `--install`, which creates a virtualenv and installs a wheel into it.

The host's `python3` runs this text. It may be as old as 3.6, and has only the standard library.
"""

import base64
import fcntl
import json
import os
import select
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

MIN_PYTHON = (3, 11)
HEARTBEAT_INTERVAL_S = 2.0
SILENCE_TIMEOUT_S = 15.0
MAX_CAUSE_CHARS = 500
_STDIN, _STDOUT = 0, 1


class InstallError(Exception):
    """Its arguments are the cause and a hint."""


def main(request: "dict[str, str]") -> None:
    """Carry out an `Install` message. The only argument is the path of the virtualenv."""
    with suppress(PermissionError):  # The leader of a session already leads its group.
        os.setpgrp()
    threading.Thread(target=_send_heartbeats, daemon=True).start()
    threading.Thread(target=_die_with_sender, daemon=True).start()
    try:
        _install(Path(sys.argv[1]), request["wheel_name"], base64.b64decode(request["wheel"]))
    except InstallError as error:
        _report_failure(*error.args)
    except OSError as error:
        _report_failure(str(error), "check the host's home directory")
    else:
        _send(type="Done", deleted=0)


def _install(venv: Path, wheel_name: str, wheel: bytes) -> None:
    command = venv / "bin/gossipcache"
    venv.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{venv}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if command.exists() and _is_successful(command, "--version"):
            return  # A host that shares this directory was faster.
        with suppress(FileNotFoundError):
            command.unlink()
        shutil.rmtree(venv, ignore_errors=True)
        pip = _create_venv(venv)
        (venv / wheel_name).write_bytes(wheel)
        _run(*pip, venv / wheel_name, hint="check that the host can reach its package index")
        python = venv / "bin/python"
        _run(python, "-I", "-c", "import gossipcache.daemon.process", hint="check the host's index")
        # The launcher takes the command as proof of a complete installation, so it comes last.
        draft = command.with_suffix(".new")
        script = f'#!/bin/sh\nexec {shlex.quote(str(python))} -I -m gossipcache "$@"\n'
        draft.write_bytes(os.fsencode(script))
        draft.chmod(0o755)
        draft.rename(command)


def _create_venv(venv: Path) -> "list[str | Path]":
    """Create a virtualenv, and return the command that installs packages into it."""
    hint = "install uv, or Python 3.11 or later with its venv module, on the host"
    python = venv / "bin/python"
    uv = shutil.which("uv") or shutil.which(str(Path.home() / ".local/bin/uv"))
    if uv:
        _run(uv, "venv", "--no-project", "--python", ">={}.{}".format(*MIN_PYTHON), venv, hint=hint)
        return [uv, "pip", "install", "--quiet", "--compile-bytecode", "--python", python]
    base_python = _find_python()
    if not base_python:
        raise InstallError(f"Python {sys.version.split()[0]} is too old", hint)
    if not _is_successful(base_python, "-I", "-c", "import ensurepip"):
        raise InstallError(
            "python3-venv is missing", "run 'sudo apt install python3-venv' on the host"
        )
    _run(base_python, "-I", "-m", "venv", venv, hint=hint)
    return [python, "-I", "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]


def _find_python() -> "str | None":
    if sys.version_info >= MIN_PYTHON:
        return sys.executable
    # RHEL and Ubuntu keep `python3` old, and install later versions beside it.
    for minor in range(MIN_PYTHON[1], 20):
        python = shutil.which(f"python3.{minor}")
        if python:
            return python
    return None


def _is_successful(*command: "str | Path") -> bool:
    null = subprocess.DEVNULL
    return subprocess.call(list(map(str, command)), stdin=null, stdout=null, stderr=null) == 0


def _run(*command: "str | Path", hint: str) -> None:
    try:
        subprocess.check_output(
            list(map(str, command)), stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT
        )
    except subprocess.CalledProcessError as error:
        # Both pip and uv end with the cause, which uv spreads over several lines.
        output = error.output.decode(errors="replace").rpartition("ERROR: ")[2]
        raise InstallError(" ".join(output.split()) or str(error), hint) from error


def _report_failure(cause: str, hint: str) -> None:
    message = f"cannot install gossipcache: {cause[-MAX_CAUSE_CHARS:]}"
    _send(type="Failed", code="error", message=message, hint=hint)


def _send(**fields: object) -> None:
    with suppress(OSError):  # `_die_with_sender` notices that the sender is gone.
        os.write(_STDOUT, f"gossipcache-message:{json.dumps(fields)}\n".encode())


def _send_heartbeats() -> None:
    while True:
        _send(type="Heartbeat")
        time.sleep(HEARTBEAT_INTERVAL_S)


def _die_with_sender() -> None:
    """Kill this process and its children once stdin closes or falls silent."""
    with suppress(OSError):
        while True:
            is_readable, _, _ = select.select([_STDIN], [], [], SILENCE_TIMEOUT_S)
            if not is_readable or not os.read(_STDIN, 4096):
                break
    os.killpg(0, signal.SIGKILL)


if __name__ == "__main__":
    main(globals()["request"])
