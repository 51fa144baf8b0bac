"""A rolling digest of all network and disk activity. Equal digests mean identical runs."""

import hashlib
import json
import struct
from collections.abc import Callable
from typing import Protocol, TextIO

from blake3 import blake3

from sim.kernel.clock import SimClock


class TrafficObserver(Protocol):
    """A passive observer of network traffic."""

    def on_delivery(self, kind: str, where: str, data: bytes, sent_s: float, now: float) -> None:
        """Observe delivered data. `where` has the form `source>target`."""


class Trace:
    """The digest of a run, with an optional JSON Lines log for finding where two runs diverge."""

    def __init__(self, clock: SimClock, log: TextIO | None = None) -> None:
        self._clock = clock
        self._log = log
        self.tap: TrafficObserver | None = None
        self._state = blake3()
        self._closed = False
        self.events = 0
        self._alarms: dict[int, Callable[[], None]] = {}

    def call_after(self, event_count: int, callback: Callable[[], None]) -> None:
        """Call `callback` when `event_count` more events have been recorded."""
        self._alarms[self.events + event_count] = callback

    def record_delivery(self, kind: str, where: str, data: bytes, sent_s: float) -> None:
        """Record the delivery of `data` and notify the traffic observer."""
        self.record(kind, where, data)
        if self.tap is not None and not self._closed:
            self.tap.on_delivery(kind, where, data, sent_s, self._clock.now)

    def record(self, kind: str, where: str, data: bytes = b"") -> None:
        """Add an event to the digest."""
        if self._closed:
            return
        self.events += 1
        if self._alarms and (alarm := self._alarms.pop(self.events, None)):
            alarm()
        now = self._clock.now
        head = f"{kind}\0{where}\0{len(data)}\0".encode()
        self._state.update(struct.pack("<d", now) + head).update(data)
        if self._log is not None:
            line = {
                "t": now,
                "kind": kind,
                "where": where,
                "size": len(data),
                "bytes": hashlib.blake2b(data, digest_size=8).hexdigest(),
            }
            self._log.write(json.dumps(line) + "\n")

    def close(self) -> str:
        """Return the hex digest and stop recording, so that teardown does not affect it."""
        self._closed = True
        return self._state.hexdigest(16)
