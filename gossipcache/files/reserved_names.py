"""The names by which we recognise our own state in a user's directory.

Scans skip an entry with a reserved name, `delete` spares it, and no content may have one. Other
programs, such as tar, can still create one. So whoever opens it must not trust what it holds.
"""

from collections.abc import Collection
from zlib import crc32

from gossipcache.system.filesystem import decode_path, encode_path

PARTIAL_SUFFIX = ".gossipcache-partial"
LOCK_SUFFIX = ".gossipcache-lock"
STAGING_PREFIX = ".gossipcache-"
STAGING_SUFFIX = ".part"
_MAX_STEM_CHARS = 50
"""Leaves room for a suffix within a file name's 255 bytes."""
_HOME_ENTRIES = frozenset(("node.key", "node.lock"))
_STORE_ENTRIES = frozenset(("format.json", "index", "content"))


def derive_reserved_name(name: str, suffix: str) -> str:
    """Return the name of the lock or the partial directory that belongs to the output `name`."""
    if len(name) > _MAX_STEM_CHARS:  # Long names that start alike must not share it.
        name = f"{name[:_MAX_STEM_CHARS]}-{crc32(encode_path(name)):08x}"
    return f".{name}{suffix}"


def staging_dir_name(token: str) -> str:
    return f"{STAGING_PREFIX}{token}{STAGING_SUFFIX}"


def is_staging_dir_name(name: str) -> bool:
    return name.startswith(STAGING_PREFIX) and name.endswith(STAGING_SUFFIX)


def is_reserved_name(name: str) -> bool:
    """Return whether `name` is that of a staging directory, a partial directory or a lock."""
    if not name.startswith("."):
        return False
    folded = name.casefold().rstrip(". ")  # exFAT and SMB take these spellings for one name.
    return is_staging_dir_name(folded) or folded.endswith((PARTIAL_SUFFIX, LOCK_SUFFIX))


def has_reserved_name(path: bytes) -> bool:
    """Return whether any component of a relative path is reserved."""
    if b"/." not in b"/" + path:  # This spares most paths the slower test.
        return False
    return any(map(is_reserved_name, decode_path(path).split("/")))


def is_node_home(names: Collection[str]) -> bool:
    """Return whether a directory with these entries looks like a node's home."""
    return _HOME_ENTRIES.issubset(names)


def is_node_store(names: Collection[str]) -> bool:
    """Return whether it looks like a store, which a symlink may have put outside its home."""
    return _STORE_ENTRIES.issubset(names)
