"""Decide how each file that a host lacks gets there: in its stream, or through the swarm."""

import math
import os
from collections.abc import Callable, Sequence

from gossipcache.protocol.blob import LARGE_FILE_BYTES
from gossipcache.sending.sender.source import MEDIUM_FILE_BYTES, Source
from gossipcache.ssh.messages.send import STORE_BYTES, Feed, FeedOptions, Inventory, Prepare

MAX_STREAM_BYTES = 256 * 2**20
"""The limit on the stream to a single host.

Nodes take a second to start, but ssh's default cipher costs twice as much CPU time as theirs.
"""
MIN_SWARM_FILE_BYTES = 16 * 2**10
"""Each file costs the swarm as much extra time as this much content costs the stream."""
MAX_SHORT_STREAM_BYTES = 4 * 2**20
"""The limit on the streams to several hosts together. A short stream is not worth resuming."""
MIN_WIDE_STREAM_BYTES = 16 * 2**20
"""Less is a small update, which gets one connection however far it goes."""
MAX_SMALL_PACK_BYTES = 2 * LARGE_FILE_BYTES
"""The limit on a pack for a host that is short of space."""


def plan_transfer(
    source: Source, request: Feed, options: FeedOptions, probe_distance: Callable[[], bool]
) -> Prepare:
    """Decide what becomes of each file in a host's directory. Call this in a Trio thread.

    `probe_distance` says whether the host is distant. It costs round trips.
    Raises `Conflict` if the output overlaps the source.
    """
    host, directory = request.inventory, os.fsdecode(request.directory)
    own_names = source.tree.find_own_outputs(host, directory)
    kept, differing = source.compare(request, own_names)
    is_distant = _may_widen(source.measure(differing), request, options) and probe_distance()
    streamed = _select_streamed(source, differing, request, options, is_distant=is_distant)
    needs_node = len(streamed) < len(differing)
    pack_bytes = source.measure(at for at in differing if source.get_size(at) < LARGE_FILE_BYTES)
    extra_bytes = pack_bytes + (STORE_BYTES if needs_node else 0)
    room_bytes = math.inf if host.room_bytes is None else host.room_bytes
    file_bytes = source.measure_disk_bytes(differing, room_bytes - extra_bytes)
    is_short = file_bytes + extra_bytes > room_bytes
    if is_short:
        extra_bytes = STORE_BYTES + min(pack_bytes, MAX_SMALL_PACK_BYTES) if needs_node else 0
        if needs_node:
            streamed = ()  # The host may make room only once it has all offers.
    # A host keeps its old files until its node has reached ours, if that node can start at all.
    can_wait = needs_node and host.has_room_for_node
    may_remove_now = is_short and options.remove_first and not can_wait
    lost = _find_lost(source, differing, streamed, must_read=may_remove_now)
    needed = _omit(differing, lost)
    if lost:
        file_bytes = source.measure_disk_bytes(needed, room_bytes - extra_bytes)
    streamed = _omit(streamed, lost)
    return Prepare(
        kept=tuple(kept),
        needed=needed,
        # Two file names make a directory look like a home. They must not get its copies deleted.
        skipped=(*own_names, *source.tree.scanned.node_homes),
        disk_bytes=file_bytes + extra_bytes,
        streamed=streamed,
        is_resumable=source.measure(streamed) > MAX_SHORT_STREAM_BYTES,
        is_short_of_space=is_short,
        may_remove_now=may_remove_now,
        is_distant=is_distant and not needs_node,
        shortfall=source.record_shortfall(lost),
    )


def _find_lost(
    source: Source, needed: Sequence[int], streamed: Sequence[int], *, must_read: bool
) -> list[int]:
    """Return those of the `needed` files that we know to be changed or unreadable."""
    if must_read:
        return [position for position in needed if not _is_readable(source, position)]
    # The stream finds out by itself, which saves opening each small file twice.
    small = [position for position in streamed if source.get_size(position) < MEDIUM_FILE_BYTES]
    checked = _omit(needed, small)
    return [position for position in checked if not source.is_available(position)]


def _is_readable(source: Source, position: int) -> bool:
    if source.find_digest(position) is None:
        return False
    # A saved digest does not prove that the file is still there.
    return source.is_available(position)


def _may_widen(size_bytes: int, request: Feed, options: FeedOptions) -> bool:
    """Return whether the stream would get further connections if the host were distant."""
    if request.inventory.is_preview or size_bytes < MIN_WIDE_STREAM_BYTES:
        return False
    return options.allows_lanes(is_pull=request.is_pull)


def _select_streamed(
    source: Source, needed: Sequence[int], request: Feed, options: FeedOptions, *, is_distant: bool
) -> Sequence[int]:
    if request.inventory.is_preview:
        return ()
    if is_distant and not request.inventory.has_parts:
        return needed  # The swarm may have only the tunnel to such a host.
    if not options.is_encrypted:
        return [position for position in needed if source.get_size(position) == 0]
    if request.is_pull or _prefers_stream(source, needed, request.inventory, options):
        return needed
    # Each stream has a limit of its own, so together they must take at most a second of it.
    max_bytes = min(MAX_SHORT_STREAM_BYTES, options.upload_rate or MAX_SHORT_STREAM_BYTES)
    for size_limit in (LARGE_FILE_BYTES, MEDIUM_FILE_BYTES, 1):
        selected = [position for position in needed if source.get_size(position) < size_limit]
        if source.measure(selected) <= max_bytes // options.host_count:
            break
    return selected


def _prefers_stream(
    source: Source, needed: Sequence[int], host: Inventory, options: FeedOptions
) -> bool:
    if options.is_relayed:  # The stream would take a detour through the user's machine.
        return False
    if host.has_parts:  # Neither way can resume what the other has left.
        return False
    size_bytes = source.measure(needed)
    if options.host_count == 1:
        max_bytes = MAX_STREAM_BYTES + len(needed) * MIN_SWARM_FILE_BYTES
        return size_bytes <= max_bytes or host.streamed_bytes > 0
    return not options.upload_rate and 2 * host.streamed_bytes > size_bytes


def _omit(positions: Sequence[int], omitted: Sequence[int]) -> tuple[int, ...]:
    return tuple(sorted(set(positions).difference(omitted)) if omitted else positions)
