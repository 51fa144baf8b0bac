"""An fsspec file system for `gossipcache://` URLs. Start with `filesystem`."""

# Installed entry points, and file systems that were pickled, name the class here.
from gossipcache.client.fsspec.filesystem import CacheFileSystem

__all__ = ["CacheFileSystem"]
