"""Save the samples of this release, which all later code has to read.

python -m tests.compatibility.save
"""

import json
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

from gossipcache import __version__
from tests.compatibility.declarations import describe_declarations
from tests.compatibility.derivations import DERIVATIONS, find_labels
from tests.compatibility.encodings import ENCODINGS, VALUES
from tests.compatibility.encodings.sample import Encoding, to_json
from tests.compatibility.entries import describe_entries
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


def _save_homes(directory: Path) -> None:
    with tempfile.TemporaryDirectory() as temporary:
        homes = create_homes(Path(temporary))
        directory.mkdir()
        with tarfile.open(directory / "homes.tar.xz", "w:xz") as archive:
            for home in homes:
                archive.add(home, home.name, filter=_strip_machine)
    _write_json(directory / "homes.json", {"saved_at": int(time.time())})


def _add_samples(path: Path, samples: dict[str, Any]) -> None:
    """Save the samples that `path` lacks. Those that it has never change."""
    saved = json.loads(path.read_text()) if path.exists() else {}
    added = {name: sample for name, sample in to_json(samples).items() if name not in saved}
    if added:
        _write_json(path, saved | added)
        print(f"added {len(added)} samples to {path}")


def _describe_encoding(encoding: Encoding) -> dict[str, Any]:
    data = encoding.write()
    return {"data": data, "meaning": encoding.read(data)}


def main() -> None:
    directory = RELEASES_DIRECTORY / __version__
    if not directory.exists():
        _save_homes(directory)
    derived = {name: derive() for name, derive in DERIVATIONS.items()}
    files = {
        "structs.json": describe_structs(),
        "derivations.json": derived | {"labels": sorted(find_labels())},
        "encodings.json": {name: _describe_encoding(item) for name, item in ENCODINGS.items()},
        "values.json": {name: compute() for name, compute in VALUES.items()},
        "declarations.json": describe_declarations(),
        "entries.json": describe_entries(),
    }
    for name, samples in files.items():
        _add_samples(directory / name, samples)


if __name__ == "__main__":
    main()
