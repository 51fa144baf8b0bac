"""Put a new node's home on another disk, behind a symlink at the default `host-HOSTNAME`.

The link is never the default home itself. A machine cannot tell that it exports its `$HOME` to
others, and they would follow that link to a disk that they do not have.
"""

import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from gossipcache.admin.local_home import LocalHome
from gossipcache.errors import NotPermitted
from gossipcache.home.default_home import find_per_host_home
from gossipcache.home.host import get_host_name
from gossipcache.home.identity import is_member
from gossipcache.home.private_files import make_private_directories
from gossipcache.system.paths import is_dir, is_present


def prepare_cache_dir(local: LocalHome, cache_dir: str | None) -> Path | None:
    """Check `cache_dir`, and return the home that `create_linked_home` has to create below it.

    A home that is there already, as after a reinstallation of the system, is linked at once, so
    that the machine keeps its identity. A node that is elsewhere stays there, with a warning.

    Raises:
        NotPermitted: The directory is missing, read-only, or lets others replace the home.
    """
    if not cache_dir:
        return None
    home = local.home
    directory = Path.home() / os.path.expanduser(cache_dir)
    is_chosen = not home.is_default or home.path.is_symlink()
    if is_chosen or is_member(home) or is_present(home.path / "store"):
        current = home.path.resolve()
        if not current.is_relative_to(directory.resolve()):
            local.warn(
                f"the cache was not moved to {directory}: there is already a home in {current}",
                "see 'Move a cache' in the lab guide",
            )
        return None
    failure = f"cannot keep the cache in {directory}"
    # We do not create it, because it may be on a disk that is not mounted.
    if not is_dir(directory) or not os.access(directory, os.W_OK | os.X_OK):
        raise NotPermitted(
            f"{failure}: it is not a writable directory", "mount or create it, or choose another"
        )
    if directory.stat().st_mode & (stat.S_IWOTH | stat.S_ISVTX) == stat.S_IWOTH:
        raise NotPermitted(
            f"{failure}: any user could replace it", "have the directory's owner 'chmod +t' it"
        )
    target = directory / f"gossipcache-{os.geteuid()}-{get_host_name()}"
    if not os.path.lexists(target):
        return target
    if target.lstat().st_uid != os.geteuid():
        raise NotPermitted(f"{failure}: {target} belongs to another user", "choose another")
    _link_home(local, target)
    return None


@contextmanager
def create_linked_home(local: LocalHome, target: Path | None) -> Iterator[None]:
    """Make `target` the default home, and undo that unless the block makes it a member.

    A home that has taken over the user's settings stays, because it may have their only copy.
    """
    if target is None:
        yield
        return
    target.mkdir(0o700)  # This fails if another user has planted something since the check.
    has_settings = is_present(local.home.config_path)
    _link_home(local, target)
    try:
        yield
    finally:
        if not has_settings and not is_member(local.home):
            local.home.path.unlink()
            shutil.rmtree(target)


def _link_home(local: LocalHome, target: Path) -> None:
    settings = local.home.config_path
    if is_present(settings):
        # A home that we find again has settings of its own, which its node depends on.
        is_taken = is_present(target / settings.name)
        shutil.copy(settings, target / "config.toml.old" if is_taken else target)
    home = find_per_host_home()
    make_private_directories(home.path.parent)
    # Without a node, it has nothing else of value. `send` leaves its stat cache there.
    if home.path == local.home.path:  # We have examined no other home.
        shutil.rmtree(home.path, ignore_errors=True)
    home.path.symlink_to(target)
    local.home = home
