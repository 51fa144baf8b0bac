"""The rules for a source on another machine, which is not trusted with the receivers.

A receiver obeys its sender in everything. The source may choose only the content of `DIR/NAME`:

1. It never names a host, a directory or an option, because the `broadcast` writes each `Compare`.
2. Its one listing has only the requested names, and nothing that the options leave out.
3. It sends only the messages of a download, about the files of that listing. `Inspect` would lead
   to `cluster add`, and `Serve` would let it read a receiver's files.
4. It gives this machine nothing but a stream, so that no node runs here.
5. It gets few further logins, and only to a destination whose login has failed.
6. The size of each message is bounded, and so is the number of paths in it. `remote_source` holds
   at most one message for each login.

`login` keeps the answers from the source that name a receiver's files.
"""

import os
import re
import zlib
from collections import Counter
from collections.abc import Collection, Set

from gossipcache.errors import ProtocolError
from gossipcache.protocol.layout import MAX_LISTING_BYTES
from gossipcache.protocol.listing import (
    DirectoryEntry,
    FileEntry,
    Listing,
    SymlinkEntry,
    TreeEntry,
    decode_listing,
)
from gossipcache.sending.wildcards import is_match
from gossipcache.ssh.messages.common import Message, make_unexpected_error
from gossipcache.ssh.messages.send import (
    Batch,
    Block,
    EndOfStream,
    Feed,
    Join,
    Offer,
    Ping,
    Prepare,
    Probe,
    Report,
    Scan,
    Shortfall,
    Start,
    compute_sender_limit,
)
from gossipcache.system.filesystem import decode_path, list_top_names

MAX_RETRIES = 3
"""An honest source asks for another login only if a file has changed while it was being sent."""
MAX_SEEDS = 64
MAX_UNLISTED_PATHS = 2**16
"""The paths that fail are those of the listing, apart from those that the scan could not read."""
MAX_PARENT_BYTES = 2**29
_PART_NAME_PATTERN = "[0-9a-f]{64}"
_TAG_PATTERN = "[0-9a-f]{16}"
"""A receiver stores its old versions under another tag."""


class SourceGuard:
    """Checks all that one source sends. Creating it blocks, and every check raises `ProtocolError`.

    Attributes:
        max_message_bytes: The limit on the messages that follow the listing.
    """

    def __init__(self, compressed_listing: bytes, request: Scan) -> None:
        self.listing = decode_listing(_decompress(compressed_listing))
        _check_listing(self.listing, request)
        self._max_failures = len(self.listing.entries) + MAX_UNLISTED_PATHS
        self.max_message_bytes = compute_sender_limit(self.listing)
        entries = enumerate(self.listing.entries)
        self._files = {position for position, entry in entries if isinstance(entry, FileEntry)}
        self._retries: Counter[int] = Counter()

    def guard_login(self, request: Feed) -> LoginGuard:
        return LoginGuard(request, self._files, self._max_failures)

    def check_report(self, report: Report) -> None:
        _check_failure_count(len(report.changed) + len(report.unreadable), self._max_failures)

    def allow_retry(self, host_index: int) -> bool:
        """Count a request for another login, and return whether the source may have it."""
        self._retries[host_index] += 1
        return self._retries[host_index] <= MAX_RETRIES


class LoginGuard:
    """Checks the messages for one login."""

    def __init__(self, request: Feed, files: Set[int], max_failures: int) -> None:
        self._request = request
        self._files = files
        self._max_failures = max_failures
        self._has_plan = False
        self._streamed: Set[int] = frozenset()
        self._unoffered: set[int] = set()
        self._expected_setup: list[type[Message]] = []

    def check(self, message: Message) -> None:
        """Raise `ProtocolError` unless `message` may go to the host."""
        match message:
            case Ping() if not self._has_plan:
                pass
            case Prepare() if not self._has_plan:
                self._check_plan(message)
            case Probe(_, None) if self._streamed:
                pass
            case Probe(_, int(position)) | Block(position):
                _check_subset([position], self._streamed)
            case Batch(positions, copies) if self._streamed:
                _check_subset([*positions, *copies], self._streamed)
            case EndOfStream(shortfall) if self._streamed:
                self._check_shortfall(shortfall)
                self._streamed = frozenset()
            case Start() | Join() if self._expected_setup[:1] == [type(message)]:
                self._check_setup(message)
            case Offer() if self._unoffered and not self._expected_setup:
                self._check_offer(message)
            case _:
                raise make_unexpected_error(message)

    def _check_plan(self, plan: Prepare) -> None:
        request = self._request
        _check_failure_count(len(plan.skipped), self._max_failures)
        self._check_shortfall(plan.shortfall)
        _check_subset([*plan.kept, *plan.needed], self._files)
        _check_subset(plan.kept, request.inventory.digests.keys())
        _check_subset(plan.streamed, set() if request.inventory.is_preview else set(plan.needed))
        self._has_plan = True
        if request.inventory.is_preview:
            return
        self._streamed = set(plan.streamed)
        self._unoffered = set(plan.needed) - self._streamed
        if self._unoffered and request.is_pull:
            raise ProtocolError("invalid message: this machine takes only a stream")
        if self._unoffered:
            self._expected_setup = [Start, Join]

    def _check_shortfall(self, shortfall: Shortfall) -> None:
        paths = (*shortfall.changed, *shortfall.vanished, *shortfall.unreadable)
        _check_failure_count(len(paths), self._max_failures)
        _check_failure_count(len(shortfall.dangling), len(shortfall.unreadable))
        # A host looks these paths up, to see whether they are new to it.
        if any(0 in path or b".." in path.split(b"/") for path in paths):
            raise ProtocolError("invalid message: it names a path outside the output")
        # A host keeps each parent of such a path, which takes the square of its depth.
        if sum(len(path) * path.count(b"/") for path in paths) > MAX_PARENT_BYTES:
            raise ProtocolError("invalid message: its failed paths are nested too deeply")
        for positions in (shortfall.growing, shortfall.unfinished, shortfall.rewritten):
            _check_subset(positions, self._files)

    def _check_setup(self, message: Start | Join) -> None:
        del self._expected_setup[0]
        if isinstance(message, Start):
            return
        if len(message.seeds) > MAX_SEEDS or not re.fullmatch(_TAG_PATTERN, message.tag):
            raise ProtocolError("invalid message: it names no usable cluster")

    def _check_offer(self, offer: Offer) -> None:
        positions = [*offer.copies, *(file.position for file in offer.files)]
        _check_subset(positions, self._unoffered)
        if not positions or not re.fullmatch(_PART_NAME_PATTERN, offer.name):
            raise ProtocolError("invalid message: it offers no part")
        self._unoffered.difference_update(positions)
        self._check_shortfall(offer.shortfall)


def _check_subset(positions: Collection[int], allowed: Set[int]) -> None:
    distinct = set(positions)
    if len(distinct) < len(positions) or not distinct <= allowed:
        raise ProtocolError("invalid message: it names a file that it may not")


def _check_failure_count(count: int, limit: int) -> None:
    if count > limit:
        raise ProtocolError(f"invalid message: it names {count} failed paths (limit {limit})")


def _decompress(data: bytes) -> bytes:
    decompressor = zlib.decompressobj()
    try:
        listing = decompressor.decompress(data, MAX_LISTING_BYTES)
    except zlib.error as error:
        raise ProtocolError(f"invalid listing: {error}") from error
    if not decompressor.eof:
        raise ProtocolError("invalid listing: it is too long or incomplete")
    return listing


def _check_listing(listing: Listing, request: Scan) -> None:
    patterns = [os.fsdecode(os.path.basename(path)) for path in request.paths]
    for name in list_top_names(entry.path for entry in listing.entries):
        if request.as_name is None:
            is_requested = any(is_match(decode_path(name), pattern) for pattern in patterns)
        else:
            is_requested = name == request.as_name
        if not is_requested:
            raise ProtocolError("invalid listing: it is not of the requested paths")
    if b"" in listing.directory_masks:  # The root of the listing is DIR itself.
        raise ProtocolError("invalid listing: it changes the mode of the destination")
    for entry in listing.entries:
        if not _is_requested(entry, request):
            raise ProtocolError(f"invalid listing: {decode_path(entry.path)} was not requested")
        if not _follows_options(entry, request):
            raise ProtocolError(f"invalid listing: {decode_path(entry.path)} ignores an option")


def _follows_options(entry: TreeEntry, request: Scan) -> bool:
    if isinstance(entry, FileEntry):
        return request.times == (entry.mtime_ns is not None)
    return not (request.follow_links and isinstance(entry, SymlinkEntry))


def _is_requested(entry: TreeEntry, request: Scan) -> bool:
    name, _, inner_path = entry.path.partition(b"/")
    path_filter, is_directory = request.path_filter, isinstance(entry, DirectoryEntry)
    if not inner_path:
        if not isinstance(entry, FileEntry):
            return is_directory  # A source follows the symlink that the user names.
        # The patterns apply to the name that a file has at the source.
        inner_path = os.path.basename(request.paths[0]) if request.as_name else name
    if not path_filter.has_patterns:
        return True
    if is_directory:  # One that cannot be read is listed, because it may hold selected files.
        return not path_filter.is_excluded(decode_path(inner_path), is_directory=True)
    return path_filter.is_selected(decode_path(inner_path), is_directory=False)
