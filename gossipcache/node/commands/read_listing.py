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


def list_files(archive: VirtualTar) -> tuple[DirectoryFile, ...]:
    """Return the files and the symlinks to files, in the order of the directory's listing."""
    files: list[DirectoryFile] = []
    for entry in archive.entries:
        path = decode_path(entry.path)
        found = archive.find_file(path) if isinstance(entry, SymlinkEntry) else None
        file = entry if found is None else found[0]
        if isinstance(file, FileEntry):
            files.append(DirectoryFile(path, file.size, f"blake3:{file.digest.hex()}"))
    return tuple(files)


def list_readable_files(root: VirtualTar, manifest: Manifest) -> list[DirectoryFile]:
    """Return the files of a whole directory under every path that has no loop, like `find -L`.

    They are sorted by path. Raises `Conflict` if the symlinks add too many paths.
    """
    files: list[DirectoryFile] = []
    remaining = MAX_LINKED_ENTRIES + 2 * len(root.entries)
    # A directory, its real path, the path that leads to it, and the symlinks on the way.
    pending: list[tuple[VirtualTar, str, str, tuple[str, ...]]] = [(root, "", "", ())]
    while pending:
        archive, real, shown, followed = pending.pop()
        files += (
            DirectoryFile(shown + file.path, file.size, file.digest) for file in list_files(archive)
        )
        for entry in archive.entries:
            if not isinstance(entry, SymlinkEntry) or len(followed) == MAX_SYMLINK_HOPS:
                continue
            path = decode_path(entry.path)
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
    return sorted(files, key=attrgetter("path"))
