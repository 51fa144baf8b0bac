"""Leave an output as a power failure may, for commands that use the real disk."""

from pathlib import Path

from gossipcache.files.stat_cache import CachedFile
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.system.disk import OsDisk


def lose_unsynced_file(cache_file: StatCacheFile, directory: Path, name: str) -> None:
    """Zero a file under the stamp that the cache has for it, and date the cache before a reboot."""
    cache, path, key = cache_file.load(), directory / name, name.encode()
    path.write_bytes(bytes(path.stat().st_size))
    found = OsDisk().stat(path)
    assert found is not None
    # We cannot restore a ctime, so the cache gets the new one.
    cache.unsynced_files[key] = CachedFile.from_stat(found, cache.unsynced_files[key].content_id)
    cache.boot_id = "an earlier boot"
    cache_file.save(cache)
