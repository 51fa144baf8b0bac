"""Read the scripts in `scripts/`, and turn them into commands for hosts that have only `sh`."""

from functools import cache
from pathlib import Path

from gossipcache.system.build import BUILDS_NAME, compute_build_id

_SCRIPTS = Path(__file__).with_name("scripts")
_INCLUDE_PREFIX = ". ./"
_ESCAPES = str.maketrans({character: f"\\0{ord(character):03o}" for character in "\n!'\\"})
"""A login shell passes the script on to `sh`. Neither csh nor fish quotes these as `sh` does."""
_RUN_ESCAPED = 'script=$(printf %b "$1"); shift; eval "$script"'


def read_script(name: str) -> str:
    """Return the text of a script, such as `setup.sh`."""
    return (_SCRIPTS / name).read_text()


def build_script_command(name: str, *arguments: str, install_dir: str | None = None) -> list[str]:
    """Return a command that runs a script. It is a single line, if the arguments are.

    The script's first arguments are the place of this build's copy, which `environment.sh` takes.
    """
    script = "\n".join(_collect_code(name)).translate(_ESCAPES)
    copy = f"{BUILDS_NAME}/{compute_build_id()}"
    return ["/bin/sh", "-c", _RUN_ESCAPED, name, script, install_dir or "", copy, *arguments]


@cache
def _collect_code(name: str) -> tuple[str, ...]:
    """Return the lines of a script and of those that it includes, without comments."""
    lines: list[str] = []
    for line in map(str.strip, read_script(name).splitlines()):
        if line.startswith(_INCLUDE_PREFIX):
            lines += _collect_code(line.removeprefix(_INCLUDE_PREFIX))
        elif line and not line.startswith("#"):
            lines.append(line)
    return tuple(lines)
