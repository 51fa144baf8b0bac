"""Read the text files that people type, paste or save with an editor."""

import codecs
import re
from pathlib import Path

from gossipcache.errors import UsageError

_QUOTED = re.compile(r"""\"[^"]*"|'[^']*'|“[^”]*”|‘[^’]*’""")
"""Word processors and chat programs turn quotes into curly ones."""
_WORD = re.compile(rf"(?:\w+=)?(?:{_QUOTED.pattern})(?!\S)|\S+")


def decode_typed_text(data: bytes, source: object) -> str:
    """Decode UTF-8, without its byte order mark. Raises `UsageError`, which names `source`.

    Other bytes are kept as `os.fsdecode` keeps them. A comment in another encoding then does no
    harm, and a pattern can match any file name.
    """
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise UsageError(
            f"cannot read {source}: it starts with the byte order mark of UTF-16",
            "save it as UTF-8",
        )
    return data.decode("utf-8-sig", errors="surrogateescape")


def read_typed_text(path: Path) -> str:
    """Read a file, and decode it with `decode_typed_text`."""
    return decode_typed_text(path.read_bytes(), path)


def split_words(line: str) -> list[str]:
    """Split at spaces, except within a quoted word or the quoted value of `key=`.

    Unlike with `shlex`, a quote, a backslash or a `#` inside a word is literal, as in a password.
    """
    return _WORD.findall(line)


def strip_quotes(word: str) -> str:
    """Remove the quotes that enclose `word`, if any."""
    return word[1:-1] if _QUOTED.fullmatch(word) else word


def extract_value(text: str) -> str:
    """Return the only value in a file, without its comments and quotes. It cannot contain `#`."""
    return strip_quotes(re.sub("#.*", "", text).strip())
