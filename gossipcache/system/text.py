"""Reading of the text files that people type, paste or save with an editor."""

from __future__ import annotations

from pathlib import Path


def read_typed_text(path: Path) -> str:
    """Return the text of a UTF-8 file, without a byte order mark and with LF for each line ending.

    Other bytes are kept as `os.fsdecode` keeps them, so that a comment in another encoding does no
    harm, and a pattern can match any file name.
    """
    return path.read_text(encoding="utf-8-sig", errors="surrogateescape")
