"""Save the samples of this release, which all later code has to read.

python -m tests.compatibility.save
"""

from __future__ import annotations

import json
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from gossipcache import __version__
from tests.compatibility.derivations import DERIVATIONS, find_labels
from tests.compatibility.homes import create_homes
from tests.compatibility.releases import RELEASES_DIRECTORY
from tests.compatibility.structs import find_structs, list_fields, make_samples

_MACHINE_FILES = ("node.log", "node.hosts", "recovery.link")
"""They name the machine that has made the samples, or its paths."""


def describe_structs() -> dict[str, Any]:
    return {
        name: {"fields": list_fields(kind), "samples": [item.hex() for item in make_samples(kind)]}
        for name, kind in find_structs().items()
    }


def _strip_machine(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    if Path(member.name).name in _MACHINE_FILES:
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def _write_json(path: Path, values: dict[str, Any]) -> None:
    """Write each key on a line of its own."""
    lines = [f"{json.dumps(key)}: {json.dumps(value)}" for key, value in values.items()]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def main() -> None:
    directory = RELEASES_DIRECTORY / __version__
    if directory.exists():
        sys.exit(f"cannot save the samples: {directory} exists, and a release never changes")
    with tempfile.TemporaryDirectory() as temporary:
        homes = create_homes(Path(temporary))
        directory.mkdir()
        with tarfile.open(directory / "homes.tar.xz", "w:xz") as archive:
            for home in homes:
                archive.add(home, home.name, filter=_strip_machine)
    _write_json(directory / "homes.json", {"saved_at": int(time.time())})
    _write_json(directory / "structs.json", describe_structs())
    derived = {name: derive() for name, derive in DERIVATIONS.items()}
    _write_json(directory / "derivations.json", derived | {"labels": sorted(find_labels())})


if __name__ == "__main__":
    main()
