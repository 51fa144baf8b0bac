"""Find the home directory that a command uses, and where its checkouts go."""

import os
import pwd
from contextlib import suppress
from pathlib import Path

lazy import platformdirs

from gossipcache.errors import from_os_error
from gossipcache.home.directory import Home, find_existing_ancestor, get_per_host_home_name
from gossipcache.home.host import is_on_network_file_system
from gossipcache.home.node_lock import find_host_holding_lock, has_run_on_this_host
from gossipcache.home.private_files import get_user_temp_path, require_owned_by_user
from gossipcache.system.os_errors import failed_call
from gossipcache.system.paths import find_real_path, is_present, seems_symlink

ROOT_CACHE_PATH = "~root/.cache/gossipcache"
FALLBACK_ROOT_CACHE_PATH = "/var/cache/gossipcache-root"
"""Stands in for root's cache directory if that is read-only, or another user's."""


def resolve_home(path: str | None) -> Home:
    """Return the home directory given by `path`, `GOSSIPCACHE_HOME` or the default, in order.

    We expand `~` ourselves because shells do not expand it in `--home=~/x`.
    """
    chosen = path or os.environ.get("GOSSIPCACHE_HOME")
    if chosen:
        return Home(Path(os.path.expanduser(chosen)))
    try:
        return _choose_default_home()
    except failed_call() as error:
        raise from_os_error(error) from error


def _choose_default_home() -> Home:
    """Return the default home directory, or a per-host subdirectory if `$HOME` is shared.

    A host keeps using its previous directory, so that its identity does not depend on which other
    hosts are running. An unused directory on a local disk is adopted, because it usually means that
    the host was renamed or the container was recreated.
    """
    default = Home(Path(_get_default_home_path()), is_default=True)
    per_host = find_per_host_home()
    try:
        # It may be a symlink to a disk that is not mounted.
        if is_present(per_host.path, follow_symlinks=False):
            return per_host
        if has_run_on_this_host(default):
            return default
    except PermissionError:  # Only a command that needs the home has to fail.
        return default
    is_shared = (
        is_on_network_file_system(default.path)
        or find_host_holding_lock(default) is not None
        or default.list_per_host_homes()
    )
    return per_host if is_shared else default


def find_per_host_home() -> Home:
    """Return the home that takes precedence over the default one, once it exists."""
    return Home(Path(_get_default_home_path(), get_per_host_home_name()), is_default=True)


def _get_default_home_path() -> str:
    """Return the user's data directory, even while it is unavailable.

    Files in a substitute would vanish once the disk is back, so only a user without a home
    directory gets a temporary one.
    """
    data_home = os.environ.get("XDG_DATA_HOME", "")
    if os.path.isabs(data_home):
        return os.path.join(data_home, "gossipcache")
    directory = os.path.expanduser("~/.local/share/gossipcache")
    if os.path.isdir(directory) or _has_user_directory():
        return directory
    return require_owned_by_user(get_user_temp_path())


def _has_user_directory() -> bool:
    """Return whether `$HOME` is a directory for this user to write to, now or once it is mounted.

    In a container, it is often unset, `/`, `/nonexistent` or read-only.
    """
    directory = os.path.expanduser("~")
    if not os.path.isabs(directory):
        return False
    existing = find_existing_ancestor(directory)
    is_dangling = not os.path.exists(existing)
    if is_dangling or can_create_directory(directory):
        return True
    if directory == "/" or os.statvfs(existing).f_flag & os.ST_RDONLY:
        return False
    # An unmounted directory is missing or belongs to root, so only the account tells us about it.
    with suppress(KeyError):
        account = pwd.getpwuid(os.geteuid())
        if account.pw_dir == directory and not account.pw_shell.endswith(("nologin", "false")):
            return True
    return existing == directory and os.stat(directory).st_uid == os.geteuid()


def can_create_directory(directory: str) -> bool:
    """Return whether this user can create `directory`, or write to it if it exists.

    A relative path is refused because it would depend on the working directory.
    """
    if not os.path.isabs(directory):
        return False
    existing = find_existing_ancestor(directory)
    return os.path.isdir(existing) and os.access(existing, os.W_OK | os.X_OK)


def find_checkout_root(home: Home) -> Path:
    """Return the directory in which `Cache.get` keeps its checkouts.

    With an explicit home it is inside that home, so that checkouts can be hard links to the store.
    """
    *preferred, fallback = list_checkout_roots(home)
    return next((root for root in preferred if can_create_directory(str(root))), fallback)


def list_checkout_roots(home: Home) -> list[Path]:
    """Return the directories among which `find_checkout_root` chooses, best first."""
    if home.is_visited_by_root():
        # The owner could not replace our files there, and could redirect our writes with symlinks.
        # Each home gets its own directory, because checkouts are pruned according to its store.
        caches = _find_root_cache(), FALLBACK_ROOT_CACHE_PATH
        return [Path(f"{cache}/homes{find_real_path(home.path)}") for cache in caches]
    # Hosts must not share checkouts, because each node prunes them according to its own store.
    # A symlink leads to another disk, which the user has chosen for its space.
    if home.is_default and not home.is_per_host and not seems_symlink(home.path):
        with suppress(RuntimeError):
            return [Path(_get_user_cache()), home.checkouts_path]
    return [home.checkouts_path]


def _find_root_cache() -> str:
    with suppress(RuntimeError):
        # `sudo -E` keeps the user's `$HOME`, and must find the records of a plain `sudo`.
        for directory in _get_user_cache(), os.path.expanduser(ROOT_CACHE_PATH):
            if os.lstat(find_existing_ancestor(os.path.abspath(directory))).st_uid == 0:
                return directory
    return FALLBACK_ROOT_CACHE_PATH


def _get_user_cache() -> str:
    """Return the cache directory, or raise `RuntimeError` without `$HOME` and a passwd entry."""
    return platformdirs.user_cache_dir("gossipcache", appauthor=False)
