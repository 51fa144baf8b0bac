"""Carry one byte stream over several *lanes*, each of which is an SSH connection.

On a long path, one connection is limited by its window or by loss, and not by the link. So we cut
the stream into numbered frames. Whichever lane has room takes the next, and the other end puts them
in order. Each end offers a pipe in place of the first lane, so nothing above it changes.

This uses threads, because a host runs without Trio. Both classes close the lanes that they get.
"""

import os
import struct
import threading
from collections.abc import Callable, Sequence
from itertools import count

from gossipcache.system.os_errors import suppress_failed_call

FRAME_BYTES = 64 * 1024
MAX_FRAMES_AHEAD = 512
"""Bounds the buffer for reordering at 32 MiB. Each ssh holds up to 2 MiB."""
HEADER = struct.Struct(">QI")
"""The number of a frame, and the length of its data."""


def start_daemon_thread(function: Callable[..., None], *arguments: object) -> None:
    """Run `function` in a thread that does not delay our exit, since it may block on a pipe."""
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Splitter:
    """Spreads what is written to `descriptor` over `lanes`, until the caller closes that."""

    def __init__(self, lanes: Sequence[int]) -> None:
        reader, self.descriptor = os.pipe()
        self._input = open(reader, "rb", buffering=0)  # noqa: SIM115 - The first lane closes it.
        self._input_lock = threading.Lock()
        self._numbers = count()
        self._lane_count = len(lanes)
        for index, lane in enumerate(lanes):
            start_daemon_thread(self._feed_lane, index, lane)

    def narrow(self) -> None:
        """Close all lanes but the first, each after its current frame."""
        self._lane_count = 1

    def _feed_lane(self, index: int, descriptor: int) -> None:
        with suppress_failed_call(), open(descriptor, "wb") as lane:
            while index < self._lane_count and (frame := self._take_frame()):
                lane.write(frame)
                lane.flush()
        if index == 0:
            with self._input_lock:
                self._input.close()

    def _take_frame(self) -> bytes | None:
        with self._input_lock:
            data = b"" if self._input.closed else self._input.read(FRAME_BYTES)
            return HEADER.pack(next(self._numbers), len(data)) + data if data else None


class Merger:
    """Makes the frames of `lanes` readable at `descriptor`, which the caller closes.

    The stream ends with the first lane, or at an invalid frame.

    Args:
        unread: The bytes that have been taken from the first lane already.
    """

    def __init__(self, lanes: Sequence[int], unread: bytes) -> None:
        self.descriptor, writer = os.pipe()
        self.has_invalid_frame = False
        self._changed = threading.Condition()
        self._frames: dict[int, bytes] = {}
        self._next_number = 0
        self._has_ended = False
        start_daemon_thread(self._write_in_order, writer)
        start_daemon_thread(self._read_first_lane, lanes[0], unread)
        for lane in lanes[1:]:
            start_daemon_thread(self._read_lane, lane, b"")

    def end(self) -> None:
        """End the stream at the first frame that is missing."""
        with self._changed:
            self._has_ended = True
            self._changed.notify_all()

    def _read_first_lane(self, descriptor: int, unread: bytes) -> None:
        self._read_lane(descriptor, unread)
        self.end()

    def _read_lane(self, descriptor: int, unread: bytes) -> None:
        def read_exactly(size: int) -> bytes:
            nonlocal unread
            data, unread = unread[:size], unread[size:]
            data += lane.read(size - len(data))
            if len(data) < size:
                raise EOFError
            return data

        with suppress_failed_call(EOFError), open(descriptor, "rb") as lane:
            while not self._has_ended:
                number, size = HEADER.unpack(read_exactly(HEADER.size))
                if size > FRAME_BYTES or not self._add_frame(number, read_exactly(size)):
                    self.has_invalid_frame = True
                    self.end()

    def _add_frame(self, number: int, data: bytes) -> bool:
        """Wait for room, and keep a frame. Return False if its number has been used before."""
        with self._changed:
            while number >= self._next_number + MAX_FRAMES_AHEAD and not self._has_ended:
                self._changed.wait()
            if number < self._next_number or number in self._frames:
                return False
            self._frames[number] = data
            self._changed.notify_all()
            return True

    def _take_frame(self) -> bytes | None:
        with self._changed:
            self._changed.wait_for(lambda: self._next_number in self._frames or self._has_ended)
            data = self._frames.pop(self._next_number, None)
            if data is not None:
                self._next_number += 1
                self._changed.notify_all()
            return data

    def _write_in_order(self, descriptor: int) -> None:
        with suppress_failed_call(), open(descriptor, "wb") as output:
            while data := self._take_frame():
                output.write(data)
                output.flush()
        self.end()
