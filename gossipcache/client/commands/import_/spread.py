"""Send a directory for `import --spread`: hash its files, and upload those that the cluster lacks.

The node's part is `node.commands.spread_import`.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain, compress, count

from blake3 import blake3
from msgspec.structs import replace

from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import BaseUnusable, UsageError
from gossipcache.files.scan import (
    ScannedEntry,
    ScannedTree,
    select_entries,
    serialize_files,
    serialize_listing,
)
from gossipcache.files.stat_cache import CachedFile, StatCache, find_unchanged, is_settled
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.model.results import ImportResult, Progress, ProgressCallback
from gossipcache.protocol.listing import FileEntry, TreeEntry
from gossipcache.protocol.tree_stream import STREAM_HEADER, FileHasher
from gossipcache.requests import ImportRequest, WantedFilesRequest
from gossipcache.system.chunks import iter_zeros
from gossipcache.system.disk import OsDisk
from gossipcache.system.filesystem import Buffer, DiskFile
from gossipcache.system.mapped_writes import may_have_mapped_writer

MAX_ATTEMPTS = 3
"""Another import or a deletion can change what the cluster lacks between our two requests."""


def check_spread_options(request: ImportRequest) -> None:
    """Raise `UsageError` for an option that a spread directory cannot have."""
    conflicting = {
        "by_digest": request.cid is None,
        "link": request.link,
        "no_wait": request.no_wait,
    }
    for option, is_set in conflicting.items():
        if is_set:
            raise UsageError(
                f"cannot spread {request.path}: its options conflict",
                f"omit `{option}` or `spread`",
            )


def send_spread(
    client: ControlClient,
    request: ImportRequest,
    tree: ScannedTree,
    started_ns: int,
    on_progress: ProgressCallback | None,
) -> ImportResult:
    """Import a directory that has data, and whose scan began at the Unix time `started_ns`."""
    report = on_progress or (lambda _progress: None)
    entries = _hash_tree(client, request, tree, started_ns, report)
    serialize_start = partial(serialize_listing, tree.draft_listing, entries, hole_bytes=0)
    request = replace(request, is_tree=True)

    def attempt() -> ImportResult:
        wanted = client.upload(WantedFilesRequest.from_import(request), serialize_start())
        bits = (byte >> shift & 1 for byte in wanted for shift in range(8))
        listed = tree.draft_listing.entries
        files = select_entries(tree, bytes(isinstance(e, FileEntry) and next(bits) for e in listed))
        with closing(serialize_files(OsDisk(), files)) as frames:
            data = _iter_data(frames, "import", files, report)
            return client.upload(request, chain(serialize_start(), [wanted], data), on_progress)

    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return attempt()
        except BaseUnusable:
            continue
    return attempt()


def _hash_tree(
    client: ControlClient,
    request: ImportRequest,
    tree: ScannedTree,
    started_ns: int,
    report: ProgressCallback,
) -> Sequence[TreeEntry]:
    """Return the entries with their digests. Only the files that have changed are read."""
    assert request.path is not None
    cache_file = StatCacheFile(client.home, "shards", request.path)
    entries = tree.lend_entries()

    def set_digest(position: int, digest: bytes) -> None:
        entries[position] = replace(entries[position], digest=digest)

    known = {} if request.checksum else cache_file.load_packed()[1]
    is_unread, empty = bytearray(len(entries)), blake3().digest()
    for position, found in enumerate(tree.entries.values()):
        if not isinstance(found.entry, FileEntry):
            continue
        if not found.entry.size:
            set_digest(position, empty)
        elif cached := find_unchanged(known, found.entry.path, found.file_stat):
            set_digest(position, cached.content_id)
        else:
            is_unread[position] = True
    del known  # The new cache will take as much memory.
    unread, unstable = select_entries(tree, is_unread), set[bytes]()

    def look_for_writer(found: ScannedEntry, file: DiskFile) -> None:
        is_stable = is_settled(found.file_stat, started_ns)
        if not is_stable or may_have_mapped_writer(file, found.file_stat):
            unstable.add(found.entry.path)

    hasher = FileHasher(found.file_stat.size for found in unread)
    with closing(serialize_files(OsDisk(), unread, look_for_writer)) as frames:
        data = _iter_data(frames, "hashing", unread, report)
        hashed = chain.from_iterable(map(hasher.update, data))
        for digest, position in zip(hashed, compress(count(), is_unread), strict=True):
            set_digest(position, digest)
    files = (
        (entry.path, CachedFile.from_stat(found.file_stat, entry.digest))
        for entry, found in zip(entries, tree.entries.values(), strict=True)
        if isinstance(entry, FileEntry) and entry.size and entry.path not in unstable
    )
    cache_file.save_packed(StatCache(), files)
    return entries


def _iter_data(
    frames: Iterator[Buffer], phase: str, files: Iterable[ScannedEntry], report: ProgressCallback
) -> Iterator[memoryview]:
    """Yield the bytes of `files`, given their frames, and report the progress."""
    done_bytes, total_bytes = 0, sum(found.file_stat.size for found in files)
    for frame in frames:
        hole_bytes, size = STREAM_HEADER.unpack_from(frame)
        yield from iter_zeros(hole_bytes)
        if size:
            yield memoryview(frame)[STREAM_HEADER.size :]
        done_bytes += hole_bytes + size
        report(Progress(phase, done_bytes, total_bytes))
