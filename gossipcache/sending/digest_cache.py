"""Remember the digests of the files that were sent or received, so that they are read only once."""

from pathlib import PurePath
from typing import Literal

from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.home.default_home import resolve_home
from gossipcache.home.host import get_host_name


def locate_digest_cache(role: Literal["source", "output"], path: PurePath) -> StatCacheFile:
    """Return the stat cache of the first `path` of a command.

    Only an output's files are synced, so a source's cache must never stand in for it.
    """
    # Hosts that share $HOME have different files under the same path.
    return StatCacheFile(resolve_home(None), f"send-{role}-{get_host_name()}", path)
