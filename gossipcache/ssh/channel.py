"""A host's end of the connection: stdin and stdout.

This uses threads, because a host that is up to date finishes sooner than Trio can be imported.
"""

from __future__ import annotations

import os
import queue
import select
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TypeVar

from gossipcache.errors import Interrupted, ProtocolError
from gossipcache.ssh import messages
from gossipcache.ssh.messages import Message

M = TypeVar("M", bound=Message)

EXIT_TIMEOUT_S = 3.0
"""How long the process may take to save its progress once the sender is gone."""
_READ_BYTES = 2**16
_STDIN, _STDOUT = 0, 1


class SenderChannel:
    """Exchanges messages with the sender, and ends the process soon after the sender is gone."""

    def __init__(self) -> None:
        self._inbox: queue.SimpleQueue[Message] = queue.SimpleQueue()
        self._send_lock = threading.Lock()
        self._exit_lock = threading.Lock()
        self.send(messages.Hello())
        threading.Thread(target=self._read_messages, daemon=True).start()
        threading.Thread(target=self._send_heartbeats, daemon=True).start()

    def send(self, message: Message) -> None:
        data = memoryview(messages.encode_message(message))
        with self._send_lock, suppress(OSError):  # The reader notices that the sender is gone.
            while data:
                data = data[os.write(_STDOUT, data) :]

    def warn(self, message: str, hint: str | None = None) -> None:
        """Show a warning to the sender's user."""
        text = f"{message}; {hint}" if hint else message
        self.send(messages.Warn(messages.fit_text(text)))

    @contextmanager
    def defer_exit(self) -> Iterator[None]:
        """Let the block finish even if the sender is lost. Its waits must all be bounded."""
        handler = signal.signal(signal.SIGHUP, lambda _number, _frame: None)
        try:
            with self._exit_lock:
                yield
        finally:
            signal.signal(signal.SIGHUP, handler)

    def receive(self, *kinds: type[M]) -> M:
        """Return the next message. A sender that is gone counts as having sent `Finish`.

        Raises `Interrupted` for a `Finish` that is not among `kinds`.
        """
        message = self._inbox.get()
        if isinstance(message, kinds):
            return message
        if isinstance(message, messages.Finish):
            raise Interrupted("the sender has stopped")
        raise messages.make_unexpected_error(message)

    def _read_messages(self) -> None:
        parser = messages.MessageParser(messages.MAX_SENDER_LINE_BYTES)
        with suppress(OSError, ProtocolError):
            while data := self._read_before_timeout():
                for message in parser.feed(data):
                    self._deliver(message)
        self._deliver(messages.Finish())
        # The main thread may be hashing a large file, or waiting for a disk.
        time.sleep(EXIT_TIMEOUT_S)
        with self._exit_lock:
            os._exit(Interrupted.exit_code)

    def _read_before_timeout(self) -> bytes:
        is_readable, _, _ = select.select([_STDIN], [], [], messages.SILENCE_TIMEOUT_S)
        return os.read(_STDIN, _READ_BYTES) if is_readable else b""

    def _deliver(self, message: Message) -> None:
        if not isinstance(message, messages.Heartbeat):
            self._inbox.put(message)

    def _send_heartbeats(self) -> None:
        while True:
            time.sleep(messages.HEARTBEAT_INTERVAL_S)
            self.send(messages.Heartbeat())
