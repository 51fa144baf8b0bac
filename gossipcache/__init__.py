"""A peer-to-peer file cache with no central index.

Start with `Cache`, or `AsyncCache` in async programs; `open_node` runs a node inside your process.
`send` copies files over SSH without a cluster. These names are imported lazily, so that the
CLI starts quickly.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from gossipcache.model.version import __version__

if TYPE_CHECKING:
    from gossipcache.client.async_cache import AsyncCache
    from gossipcache.client.cache import Cache
    from gossipcache.daemon.embedded import open_node
    from gossipcache.ssh.sender import send

__all__ = ["AsyncCache", "Cache", "__version__", "open_node", "send"]

_LAZY_IMPORTS = {
    "Cache": "gossipcache.client.cache",
    "AsyncCache": "gossipcache.client.async_cache",
    "open_node": "gossipcache.daemon.embedded",
    "send": "gossipcache.ssh.sender",
}


def __dir__() -> list[str]:
    return __all__


def __getattr__(name: str) -> object:
    if name not in _LAZY_IMPORTS:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib import import_module

    return getattr(import_module(_LAZY_IMPORTS[name]), name)
