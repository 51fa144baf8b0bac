"""The homes of a cluster of two, `first` and `second`, with one of each thing that a home keeps.

model     a directory that `first` has replaced. It has the previous version and a patch,
          whereas `second` has only the previous version.
notes     a file that `second` has pinned.
obsolete  a file on both, which `first` has deleted while `second` was stopped.
offline   a file that `first` has imported meanwhile. The last two writes await their replay.
"""

import hashlib
from pathlib import Path

from tests.compatibility.installation import Installation, run_pair

_BLOCK_COUNT = 17 * 64
"""17 MiB are enough for a patch and a segment."""
_FILLER = hashlib.shake_128().digest(2**14 - 3)
"""It repeats, so the archive is small. It is random, or else a patch would gain nothing."""


def write_model(directory: Path, version: int) -> Path:
    """Write a version of `model`. The saved homes have this content, so it must not change."""
    (directory / "empty").mkdir(parents=True)
    (directory / "config.json").write_text(f'{{"version": {version}}}')
    (directory / "latest").symlink_to("weights")
    with (directory / "weights").open("wb") as file:
        for number in range(_BLOCK_COUNT):
            file.write(bytes([version]) + number.to_bytes(2) + _FILLER)
    return directory


def create_homes(directory: Path) -> list[Path]:
    """Create both homes below `directory`, with the commands that a user would run."""
    first, second = Installation(directory / "first"), Installation(directory / "second")
    for name in ("notes", "obsolete", "offline"):
        (directory / name).write_text(f"content of {name}")
    # On a faster link, a patch would not pay.
    second.run("config", "set", "transfer.download_rate", "10MiB/s")
    with run_pair(first, second):
        first.run("import", write_model(directory / "1/model", 1))
        second.run("export", "model", directory / "output")
        first.run("import", write_model(directory / "2/model", 2), "--replace")
        first.run("import", directory / "notes")
        second.run("pin", "notes")
        first.run("import", directory / "obsolete", "--copies", "2")
        second.run("node", "stop")
        first.run("delete", "obsolete")
        first.run("import", directory / "offline")
    return [first.home, second.home]
