"""Divide the files that the hosts lack into parts, so that they share whatever they have in common.

A part is an ordinary blob: one file, or a *pack* of files of similar size. All hosts go through one
list of parts, in order. A host downloads a part if it lacks enough of it, and serves one that it
has. A host that still lacks files at the end of the list adds a part with the next of them.

Packs thus follow demand. Fixed packs would send a whole directory for a few scattered edits.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from dataclasses import dataclass

import trio

from gossipcache.errors import SourceChanged
from gossipcache.protocol.blob import LARGE_FILE_BYTES
from gossipcache.protocol.layout import is_run_boundary
from gossipcache.sending.external_file import ExternalFile
from gossipcache.sending.sender.plan import MAX_SMALL_PACK_BYTES
from gossipcache.sending.sender.source import MEDIUM_FILE_BYTES, Source
from gossipcache.ssh.messages.send import Offer, PartFile, Serve

PACK_SIZES_BYTES = (16 * 2**20, 32 * 2**20, 64 * 2**20, 128 * 2**20)
"""The sizes from which a pack may end. On average it is twice as long.

Each part costs a host as much CPU time as 16 MiB of data. But smaller parts are more often useful
to several hosts, and an edit between two runs discards less.
"""
MIN_PACK_COUNT = 8
"""We use the largest of those sizes that fits this often into all files."""
MIN_LACKING_FRACTION = 0.25
"""A host that lacks less of a pack leaves its files to a new one."""


@dataclass
class PublishedBlob:
    """Content that the hosts can download under `name`."""

    name: str
    digest: bytes
    leaf_digests: bytes
    content: ExternalFile
    """Where we read it. Equal content that is published later takes its place."""


@dataclass(frozen=True)
class Part:
    """A blob, and the files of the listing that were read to make it."""

    blob: PublishedBlob
    digests: Mapping[int, bytes]
    """By position in the listing. The blob omits a file that repeats one of an earlier part."""
    offsets: Mapping[bytes, int]
    """Where the blob has each digest, in ascending order."""


class Demand:
    """The files that one host lacks, and the content that it has or is going to get.

    Args:
        kept: The position of a file that the host keeps, for each distinct digest.

    Attributes:
        present: The digests of that content.
    """

    def __init__(
        self,
        source: Source,
        lacking: Iterable[int],
        kept: Mapping[bytes, int],
        *,
        is_short_of_space: bool,
    ) -> None:
        self.is_short_of_space = is_short_of_space
        self._source = source
        self._lacking = set(lacking)
        self._min_pack_bytes = _choose_pack_size(source.listing.content_size)
        self._queue = deque(sorted(self._lacking, key=self._rank_file))
        self._kept = kept
        self._served: set[str] = set()
        self._has_lost_part = False
        self.present = set(kept)
        self._downloads: list[Part] = []

    @property
    def is_met(self) -> bool:
        return not self._lacking

    def has_lost_part(self) -> bool:
        """Return whether reading a part that was offered has ever failed."""
        self._has_lost_part |= any(part.blob.content.has_failed for part in self._downloads)
        return self._has_lost_part

    def confirm_parts(self) -> None:
        """Find out whether a file that seems to have grown was rewritten. Call this in a thread."""
        for part in self._downloads:
            part.blob.content.confirm(trio.from_thread.check_cancelled)

    def _rank_file(self, position: int) -> tuple[int, int]:
        return self._classify_size(position), position

    def _classify_size(self, position: int) -> int:
        """Return a number that is equal for the files that may share a pack.

        It is mostly small files that get edited, and only large ones become segments.
        """
        limits = MEDIUM_FILE_BYTES, LARGE_FILE_BYTES, self._min_pack_bytes
        return bisect_right(limits, self._source.get_size(position))

    def pop_group(self, *, is_small: bool) -> list[int]:
        """Return the files for a new part. Call this only while the demand is not met."""
        group: list[int] = []
        size_bytes = 0
        while self._queue:
            position = self._queue[0]
            if group and self._classify_size(position) != self._classify_size(group[0]):
                break
            self._queue.popleft()
            if position not in self._lacking:
                continue
            group.append(position)
            entry = self._source.get_entry(position)
            size_bytes += entry.size
            # The next file could take the pack beyond `MAX_SMALL_PACK_BYTES`.
            if is_small and size_bytes >= LARGE_FILE_BYTES:
                break
            if is_run_boundary(entry, size_bytes, self._min_pack_bytes):
                break
        return group

    def plan_messages(self, part: Part) -> list[Offer | Serve]:
        """Return what the host has to be told about `part`, and count on its being told."""
        planned = self._take_files(part), self._plan_serving(part)
        return [message for message in planned if message is not None]

    def _take_files(self, part: Part) -> Offer | None:
        """Return the offer with which `part` meets some of the demand, if it does."""
        if part.blob.content.has_failed:
            return None
        wanted = {at: digest for at, digest in part.digests.items() if at in self._lacking}
        files = self._select_files(part, wanted)
        if files:
            self._downloads.append(part)
        for file in files:
            self.present.add(file.digest)
            self._lacking.remove(file.position)
        copies = {}
        for position, digest in wanted.items():
            if position in self._lacking and digest in self.present:
                copies[position] = digest
                self._lacking.remove(position)
        if not files and not copies:
            return None
        return Offer(part.blob.name, files, copies)

    def _select_files(self, part: Part, wanted: Mapping[int, bytes]) -> tuple[PartFile, ...]:
        """Return one wanted file for each new content of `part`, if they are worth its download."""
        is_large_pack = len(part.offsets) > 1 and part.blob.content.size() > MAX_SMALL_PACK_BYTES
        if is_large_pack and self.is_short_of_space:
            return ()
        new: dict[bytes, PartFile] = {}
        for position, digest in wanted.items():
            if digest in part.offsets and digest not in self.present:
                new.setdefault(digest, PartFile(position, part.offsets[digest], digest))
        new_bytes = self._source.measure(file.position for file in new.values())
        if new_bytes < MIN_LACKING_FRACTION * part.blob.content.size():
            return ()
        return tuple(new.values())

    def _plan_serving(self, part: Part) -> Serve | None:
        """Return the request to serve `part`, if the host keeps all of its files."""
        if part.blob.name in self._served or not part.offsets.keys() <= self._kept.keys():
            return None
        self._served.add(part.blob.name)
        positions = tuple(self._kept[digest] for digest in part.offsets)
        return Serve(part.blob.name, positions, part.blob.leaf_digests)


def _choose_pack_size(total_bytes: int) -> int:
    fitting = (size for size in PACK_SIZES_BYTES if MIN_PACK_COUNT * size <= total_bytes)
    return max(fitting, default=PACK_SIZES_BYTES[0])


class PartList:
    """The parts of one `send`, in the order in which they were published."""

    def __init__(
        self, source: Source, publish: Callable[[ExternalFile], Awaitable[PublishedBlob]]
    ) -> None:
        self._source = source
        self._publish = publish
        self._parts: list[Part] = []
        self._makes_small_packs = False
        self._lock = trio.Lock()
        self._has_grown = trio.Event()

    async def provide_part(self, index: int, demand: Demand) -> Part:
        """Return the part at `index`. If there is none yet, make one for `demand`, or else wait.

        Raises `SourceChanged` or `OSError` if a file of a new part cannot be read.
        """
        # Once one host needs small packs, all get them, so that they can still share them.
        self._makes_small_packs |= demand.is_short_of_space
        if index == len(self._parts) and not demand.is_met:
            async with self._lock:
                if index == len(self._parts):
                    group = demand.pop_group(is_small=self._makes_small_packs)
                    self._parts.append(await self._create_part(group, demand.present))
                    self._has_grown.set()
                    self._has_grown = trio.Event()
        while index == len(self._parts):
            await self._has_grown.wait()
        return self._parts[index]

    async def _create_part(self, group: list[int], present: Container[bytes]) -> Part:
        source = self._source
        if len(group) == 1:  # One read gives us both digests.
            blob = await self._publish(source.concatenate_files(group))
            if not await trio.to_thread.run_sync(source.confirm_digest, group[0], blob.digest):
                raise SourceChanged("cannot send a file: it has changed")
            return Part(blob, {group[0]: blob.digest}, {blob.digest: 0})
        digests = await trio.to_thread.run_sync(source.hash_files, group)
        members = {digest: at for at, digest in digests.items() if digest not in present}
        members = members or {digests[group[0]]: group[0]}  # A blob needs some content.
        content = source.concatenate_files(members.values())
        offsets = dict(zip(members, content.offsets, strict=False))
        blob = await self._publish(content)
        # Hosts rely on `digests`, which come from another pass than the blob.
        await trio.to_thread.run_sync(content.confirm, trio.from_thread.check_cancelled)
        if content.has_failed:
            raise SourceChanged("cannot send a file: it has changed")
        return Part(blob, digests, offsets)
