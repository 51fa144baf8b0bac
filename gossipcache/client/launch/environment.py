"""The environment variables that a background node inherits from the program that starts it."""

import os
import sys
from collections.abc import Mapping
from pathlib import Path

from gossipcache.system.os_errors import suppress_failed_call

_INHERITED_VARIABLES = frozenset((
    "HOME", "LANG", "LANGUAGE", "LD_LIBRARY_PATH", "LOGNAME", "PATH", "PYTHONDONTWRITEBYTECODE",
    "PYTHONHOME", "PYTHONPYCACHEPREFIX", "TZ", "USER",
    # Needed to reach the origins of the gateway:
    "ALL_PROXY", "HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY",
    "all_proxy", "https_proxy", "http_proxy", "no_proxy",
))  # fmt: skip
_INHERITED_PATH_VARIABLES = frozenset(("PYTHONPATH", "SSL_CERT_DIR", "SSL_CERT_FILE"))
"""These are made absolute, because the node has a different working directory."""


def build_node_environment(*, has_s3_origins: bool) -> dict[str, str]:
    """Build a minimal environment for the node, because other variables may contain secrets."""
    prefixes = ("GOSSIPCACHE_", "LC_", *(["AWS_"] if has_s3_origins else []))
    environment = {
        name: value
        for name, value in os.environ.items()
        if name in _INHERITED_VARIABLES or name.startswith(prefixes)
    }
    for name in _INHERITED_PATH_VARIABLES & os.environ.keys():
        paths = os.environ[name]
        if paths:
            environment[name] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    environment["PYTHONPATH"] = build_python_path(environment)
    return environment


def build_python_path(environment: Mapping[str, str]) -> str:
    """Return the `PYTHONPATH` with which a child finds the same packages as this process.

    A notebook or a packaged application may have added them to `sys.path` only.
    """
    package_root = Path(__file__).resolve().parents[3]
    # The user's own files there could shadow a module that only the node imports.
    program_directories = [path for path in (Path(), Path(sys.argv[0]).parent) if path.exists()]
    paths = environment.get("PYTHONPATH", "").split(os.pathsep)
    for entry in sys.path:
        with suppress_failed_call():  # The entry or the working directory does not exist.
            path = Path(entry).resolve(strict=True)
            is_program_directory = any(map(path.samefile, program_directories))
            if path == package_root or not is_program_directory:
                paths.append(str(path))
    return os.pathsep.join(filter(None, paths))
