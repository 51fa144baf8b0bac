"""Create and remove the hidden directories in which an output is staged.

A staging directory is created inside the directory that receives its entries, so both are on the
same file system and have the same group. It is private to its owner. If a killed process leaves one
behind, a later export to the same directory removes it.
"""

from contextlib import closing
from zlib import crc32

from gossipcache.errors import GossipcacheError, NoSpace, NotPermitted
from gossipcache.files.dir_handles import DirHandleCache, PathParts
from gossipcache.files.output_options import OutputOptions
from gossipcache.files.reserved_names import is_staging_dir_name, staging_dir_name
from gossipcache.system.filesystem import WRITE_REFUSED_ERRNOS, DirHandle, DiskFile
from gossipcache.system.os_errors import failed_call, suppress_failed_call

STAGED_ENTRY_PREFIX = "staged-"
_STALE_STAGING_AGE_NS = 86400 * 10**9
_ALWAYS_SCAN_MAX_DIR_BYTES = 64 * 1024
"""Directories up to this `st_size` (a few thousand files) are always scanned for stale entries."""


class StagingDirs:
    """The staging directories of one output. `token` names them, and must be unique."""

    def __init__(self, dirs: DirHandleCache, options: OutputOptions, token: str) -> None:
        self._dirs = dirs
        self._options = options
        self.name = staging_dir_name(token)
        self._created: dict[PathParts, None] = {}

    def create_early(self, parent: PathParts) -> None:
        """Create the staging directory now, to raise `NotPermitted` before any download.

        That is the only sure test of the permissions. A dry run asks the kernel instead.
        """
        if self._options.dry_run:
            if not self._dirs.open(parent).is_writable():
                raise self._make_read_only_error(parent, "permission denied")
            return
        try:
            self.ensure(parent)
        except NoSpace:
            if not self._options.may_make_room:
                raise
            del self._created[(*parent, self.name)]

    def ensure(self, parent: PathParts) -> DirHandle:
        """Open the staging directory in `parent`, creating it if necessary."""
        parts = (*parent, self.name)
        if parts not in self._created:
            self._created[parts] = None
            try:
                file_stat = self._dirs.mkdir(parts).stat()
                if not parent and file_stat is not None:
                    _remove_stale_staging_dirs(self._dirs.open(()), file_stat.mtime_ns, self.name)
            except failed_call() as error:
                if error.errno not in WRITE_REFUSED_ERRNOS:
                    raise
                raise self._make_read_only_error(parent, str(error.strerror)) from error
        return self._dirs.open(parts)

    def create_scratch_file(self) -> DiskFile:
        """Create a temporary file on the destination file system. `remove` removes it."""
        return self.ensure(()).open(f"{STAGED_ENTRY_PREFIX}spare", "create")

    def sync(self) -> None:
        for staging in self._created:
            self._dirs.open(staging).sync()

    def remove(self) -> None:
        """Remove the staging directories, including uncommitted entries and replaced files."""
        for staging in self._created:
            # Anything left over is removed by a later export.
            with suppress_failed_call(GossipcacheError):
                self._dirs.open(staging).clear()
                self._dirs.remove(staging)

    def _make_read_only_error(self, directory: PathParts, cause: str) -> NotPermitted:
        return NotPermitted(
            f"cannot write to {self._dirs.locate(directory)}: {cause}",
            "check the directory's owner and permissions, or choose another output path",
        )


def _remove_stale_staging_dirs(directory: DirHandle, now_ns: int, token: str) -> None:
    """Remove staging directories that killed processes left behind at least a day ago.

    Listing a large directory is slow, so only a random sample of exports, selected by `token`, do
    so.

    Another user could create an entry with a matching name. We therefore skip directories with a
    different owner or unexpected contents, and ignore anything that cannot be opened or removed.
    """
    file_stat = directory.stat()
    size = 0 if file_stat is None else file_stat.size
    exports_per_scan = size // _ALWAYS_SCAN_MAX_DIR_BYTES + 1
    if crc32(token.encode()) % exports_per_scan:
        return
    names: list[str] = []
    with suppress_failed_call():  # The directory may be writable but not readable.
        names = directory.list_names()
    for name in filter(is_staging_dir_name, names):
        with suppress_failed_call(GossipcacheError):
            with closing(directory.open_dir(name)) as staging:
                if not _is_stale_staging_dir(staging, now_ns):
                    continue
                staging.clear()
            directory.remove(name)


def _is_stale_staging_dir(staging: DirHandle, now_ns: int) -> bool:
    names = staging.list_names()
    stats = filter(None, [staging.stat(), *map(staging.stat, names)])
    if not staging.is_owned_by_user():
        return False
    if not all(name.startswith(STAGED_ENTRY_PREFIX) for name in names):
        return False
    return all(now_ns - stat.mtime_ns >= _STALE_STAGING_AGE_NS for stat in stats)
