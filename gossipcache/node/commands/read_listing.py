"""List the files of a directory, as readers see them through its symlinks."""

from operator import attrgetter

from gossipcache.errors import Conflict
from gossipcache.model.results import DirectoryFile
from gossipcache.protocol.listing import FileEntry, SymlinkEntry
from gossipcache.protocol.manifest import Manifest
from gossipcache.protocol.tar import MAX_SYMLINK_HOPS, VirtualTar
from gossipcache.system.filesystem import decode_path

MAX_LINKED_ENTRIES = 250_000
"""How many entries symlinks may add to a listing, beyond doubling it. Nested ones multiply."""


def list_readable_files(top: VirtualTar, manifest: Manifest) -> list[DirectoryFile]:
    """Return the files of a directory under every path that has no loop, like `find -L`.

    A subdirectory that may have no file is among them, with a slash at its end and no digest.
    They are sorted by path. Raises `Conflict` if the symlinks add too many paths.
    """
    root, prefix = top.get_root()
    files: list[DirectoryFile] = []
    directories: dict[str, None] = {}
    remaining = MAX_LINKED_ENTRIES + 2 * len(root.entries)
    # A directory, its real path, the path that leads to it, and the symlinks on the way.
    pending: list[tuple[VirtualTar, str, str, tuple[str, ...]]] = [(top, prefix, "", ())]
    while pending:
        archive, real, shown, followed = pending.pop()
        if not archive.entries:
            directories[shown] = None
        for entry in archive.entries:
            path = decode_path(entry.path)
            found = archive.find_file(path) if isinstance(entry, SymlinkEntry) else None
            file = entry if found is None else found[0]
            if isinstance(file, FileEntry):
                files.append(DirectoryFile(shown + path, file.size, f"blake3:{file.digest.hex()}"))
                continue
            if not isinstance(entry, SymlinkEntry):
                directories[f"{shown}{path}/"] = None
                continue
            directories[shown + path[: path.rfind("/") + 1]] = None  # The link may lead nowhere.
            if len(followed) == MAX_SYMLINK_HOPS:
                continue
            links = (*followed, real + path)
            target = decode_path(b"/".join(root.follow_symlinks(real + path))) + "/"
            if any(link.startswith(target) for link in links):
                continue
            linked = root.find_subdirectory(real + path)
            if linked is None:
                continue
            remaining -= len(linked.entries)
            if remaining < 0:
                raise Conflict(
                    f"cannot list {manifest.display_name}: its symlinks lead to too many paths",
                    "export the directory instead",
                )
            pending.append((linked, target, f"{shown}{path}/", links))
    files += (DirectoryFile(path, 0) for path in directories if path)
    return sorted(files, key=attrgetter("path"))
