"""Load at the start what a node would otherwise import on first use.

A node runs for months. Its installation may be removed meanwhile, or replaced by another build.
"""

import logging
import sys
from types import LazyImportType

NODE_PACKAGES = (
    "auth", "dht", "errors", "home", "httpd", "model", "net", "node", "protocol", "schedule",
    "system", "transfer",
)  # fmt: skip
"""A gateway is not among them, because it loads what its settings need when it is created."""

_log = logging.getLogger(__name__)


def load_lazy_imports() -> None:
    """Resolve the lazy imports of the node's modules, and of those that they load in turn."""
    visited: set[str] = set()
    while names := set(filter(_is_node_module, list(sys.modules))) - visited:
        visited |= names
        for name in sorted(names):
            _load_imports_of(name)


def _is_node_module(name: str) -> bool:
    package, _, rest = name.partition(".")
    return package == "gossipcache" and rest.partition(".")[0] in NODE_PACKAGES


def _load_imports_of(module_name: str) -> None:
    module = sys.modules[module_name]
    for name, value in list(vars(module).items()):
        if isinstance(value, LazyImportType):
            try:
                getattr(module, name)
            except ImportError as error:  # Only the feature that needs it fails.
                _log.warning("cannot load %s: %s", name, error)
