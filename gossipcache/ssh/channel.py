"""A host's end of the connection: stdin and stdout.

This uses threads, because a host that is up to date finishes sooner than Trio can be imported.
"""

import fcntl
import os
import select
import signal
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from gossipcache.errors import Interrupted, ProtocolError
from gossipcache.home.host import identify_process
from gossipcache.ssh.codec import MessageParser, encode_message
from gossipcache.ssh.messages.common import (
    HEARTBEAT_INTERVAL_S,
    MAX_LANES,
    SILENCE_TIMEOUT_S,
    AskNarrow,
    AskStripe,
    Finish,
    Heartbeat,
    Hello,
    LanePipes,
    Message,
    Stripe,
    Warn,
    fit_text,
    make_unexpected_error,
)
from gossipcache.ssh.messages.send import MAX_COMPARE_BYTES
from gossipcache.ssh.striping import Merger, Splitter, start_daemon_thread
from gossipcache.system.build import is_copy, locate_copies
from gossipcache.system.os_errors import suppress_failed_call

EXIT_TIMEOUT_S = 3.0
"""How long the process may take to save its progress once the sender is gone."""
MAX_INBOX_BYTES = 8 * 2**20
"""Beyond this we stop reading, which holds the sender back."""
_MESSAGE_OVERHEAD_BYTES = 256
_HANGUP_POLL_INTERVAL_S = 0.5
_READ_BYTES = 2**20
_STDIN, _STDOUT = 0, 1


class SenderChannel:
    """Exchanges messages with the sender, and ends the process soon after the sender is gone."""

    def __init__(self) -> None:
        self._parser = MessageParser(MAX_COMPARE_BYTES)
        self._inbox: deque[tuple[Message, int]] = deque()
        self._inbox_bytes = 0
        self._inbox_changed = threading.Condition()
        self._send_lock = threading.Lock()
        self._exit_lock = threading.Lock()
        self._input, self._output = _STDIN, _STDOUT
        self._lanes = [os.pipe() for _ in range(MAX_LANES - 1)]
        self._splitter: Splitter | None = None
        install_path = fit_text(locate_copies()) if is_copy() else ""
        self.send(Hello(find_spec("numpy") is not None, install_path, self._describe_lanes()))
        start_daemon_thread(self._read_messages)
        start_daemon_thread(self._send_heartbeats)

    @property
    def has_backlog(self) -> bool:
        """Whether messages arrive faster than we take them."""
        return self._inbox_bytes > MAX_INBOX_BYTES // 2

    def limit_messages(self, max_bytes: int) -> None:
        """Treat a longer message like the loss of the sender."""
        self._parser.max_message_bytes = max_bytes

    def widen_output(self) -> None:
        """Let a whole block leave in one call, so that the next is read while ssh sends it."""
        _widen_pipe(_STDOUT)

    def send(self, message: Message) -> None:
        frame = encode_message(message)
        # srun holds back output until the end of a line, and the sender's parser skips this byte.
        # With --unbuffered, srun would instead make our stdout a terminal.
        frame += b"\n"
        with self._send_lock:
            self._write(frame)

    def _write(self, frame: bytearray) -> None:
        data = memoryview(frame)
        with suppress_failed_call():  # The reader notices that the sender is gone.
            while data:
                data = data[os.write(self._output, data) :]

    def _describe_lanes(self) -> LanePipes:
        pipes = tuple((reader, os.fstat(reader).st_ino) for reader, _ in self._lanes)
        exit_reader, _ = os.pipe()  # The other end stays open until we exit.
        process = identify_process(os.getpid())
        return LanePipes(process.boot_id, process.pid, pipes, exit_reader)

    def _stripe_input(self, indexes: tuple[int, ...]) -> None:
        readers = [self._lanes[index][0] for index in indexes]
        self._input = Merger([os.dup(_STDIN), *readers], self._parser.take_unparsed()).descriptor

    def _stripe_output(self, indexes: tuple[int, ...]) -> None:
        writers = [self._lanes[index][1] for index in indexes]
        with self._send_lock:
            self._write(encode_message(Stripe(indexes)))
            self._splitter = Splitter([os.dup(_STDOUT), *writers])
            self._output = self._splitter.descriptor
        _widen_pipe(self._output)

    def warn(self, message: str, hint: str | None = None) -> None:
        """Show a warning to the sender's user."""
        text = f"{message}; {hint}" if hint else message
        self.send(Warn(fit_text(text)))

    @contextmanager
    def defer_exit(self) -> Iterator[None]:
        """Let the block finish even if the sender is lost. Its waits must all be bounded."""
        handler = signal.signal(signal.SIGHUP, lambda _number, _frame: None)
        try:
            with self._exit_lock:
                yield
        finally:
            signal.signal(signal.SIGHUP, handler)

    def receive[M: Message](self, *kinds: type[M]) -> M:
        """Return the next message. A sender that is gone counts as having sent `Finish`.

        Raises `Interrupted` for a `Finish` that is not among `kinds`.
        """
        with self._inbox_changed:
            self._inbox_changed.wait_for(lambda: self._inbox)
            message, size_bytes = self._inbox.popleft()
            self._inbox_bytes -= size_bytes
            self._inbox_changed.notify_all()
        if isinstance(message, kinds):
            return message
        if isinstance(message, Finish):
            raise Interrupted("the sender has stopped")
        raise make_unexpected_error(message)

    def sleep(self, duration_s: float) -> None:
        """Wait while no message is expected. Raises `Interrupted` once the sender is gone."""
        with self._inbox_changed:
            has_message = self._inbox_changed.wait_for(lambda: self._inbox, duration_s)
        if has_message:
            raise Interrupted("the sender has stopped")

    def _read_messages(self) -> None:
        _widen_pipe(_STDIN)
        with suppress_failed_call(ProtocolError):
            while self._wait_for_room() and (data := self._read_before_timeout()):
                for message, size_bytes in self._parser.feed(data):
                    self._deliver(message, size_bytes)
        self._deliver(Finish(), 0)
        # The main thread may be hashing a large file, or waiting for a disk.
        time.sleep(EXIT_TIMEOUT_S)
        with self._exit_lock:
            os._exit(Interrupted.exit_code)

    def _read_before_timeout(self) -> bytes:
        is_readable, _, _ = select.select([self._input], [], [], SILENCE_TIMEOUT_S)
        return os.read(self._input, _READ_BYTES) if is_readable else b""

    def _wait_for_room(self) -> bool:
        """Return True once the inbox has room, or False if the sender has gone meanwhile."""
        with self._inbox_changed:
            while self._inbox_bytes > MAX_INBOX_BYTES:
                if not self._inbox_changed.wait(_HANGUP_POLL_INTERVAL_S) and _has_hung_up():
                    return False
        return True

    def _deliver(self, message: Message, size_bytes: int) -> None:
        match message:
            case Heartbeat():
                pass
            case Stripe(indexes):
                self._stripe_input(indexes)
            case AskStripe(indexes):
                # On a dead link it would block, and this thread has to notice the silence.
                start_daemon_thread(self._stripe_output, indexes)
            case AskNarrow():
                if self._splitter is not None:
                    self._splitter.narrow()
            case _:
                with self._inbox_changed:
                    self._inbox.append((message, size_bytes + _MESSAGE_OVERHEAD_BYTES))
                    self._inbox_bytes += size_bytes + _MESSAGE_OVERHEAD_BYTES
                    self._inbox_changed.notify_all()

    def _send_heartbeats(self) -> None:
        while True:
            time.sleep(HEARTBEAT_INTERVAL_S)
            self.send(Heartbeat())


def _widen_pipe(descriptor: int) -> None:
    with suppress_failed_call():  # With the default size, we would wake up for every packet.
        fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _READ_BYTES)


def _has_hung_up() -> bool:
    poller = select.poll()
    poller.register(_STDIN, select.POLLHUP | select.POLLRDHUP)
    return bool(poller.poll(0))
