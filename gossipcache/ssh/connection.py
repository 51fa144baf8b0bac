"""Exchange messages with a host.

A host is not trusted: whatever it prints is parsed within bounds, and is never executed.
"""

import fcntl
import logging
import math
import os
import re
import subprocess
from collections import deque
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from typing import IO

import trio

from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    NodeUnreachable,
    NotPermitted,
    ProtocolError,
    TimedOut,
    UnsupportedVersion,
    from_code,
)
from gossipcache.ssh.codec import MessageParser, encode_message
from gossipcache.ssh.launcher import Launcher
from gossipcache.ssh.messages.common import (
    HEARTBEAT_INTERVAL_S,
    MAX_FIXED_MESSAGE_BYTES,
    SILENCE_TIMEOUT_S,
    AskNarrow,
    AskStripe,
    Failed,
    Finish,
    Heartbeat,
    Hello,
    LanePipes,
    Message,
    Stripe,
    Warn,
    make_unexpected_error,
)
from gossipcache.ssh.messages.send import BLOCK_BYTES
from gossipcache.ssh.striping import Merger, Splitter
from gossipcache.system.chunks import ByteProgressCallback, ignore_progress
from gossipcache.system.concurrency import unwrap_single_error
from gossipcache.system.filesystem import Buffer
from gossipcache.system.os_errors import suppress_failed_call

_log = logging.getLogger(__name__)

START_TIMEOUT_S = 60.0
"""How long a host may take to log us in and start Python, perhaps from a slow file server."""
FINISH_TIMEOUT_S = 60.0
EXIT_TIMEOUT_S = 3.0
MAX_STDERR_BYTES = 2000
MAX_WARNINGS = 100
_PACING_INTERVAL_S = 0.05
_SEND_CHUNK_BYTES = 64 * 1024
# The exit statuses of `scripts/launch.sh`.
_BROKEN_STATUS, _UNSAFE_BUILDS_STATUS, _UNSAFE_STATUS = 123, 124, 125
_OTHER_BUILD_STATUS, _NOT_FOUND_STATUS = 126, 127
_LAUNCH_FAILURES: dict[int | None, str] = {
    _BROKEN_STATUS: "its gossipcache does not start: {cause}",
    _UNSAFE_STATUS: "cannot run gossipcache: another user controls {cause}",
    _OTHER_BUILD_STATUS: "another build of gossipcache is installed",
    _NOT_FOUND_STATUS: "gossipcache is not installed",
}
SSH_FAILURE_STATUS = 255
_REFUSAL_PATTERN = (
    r"Permission denied \(|Host key verification failed|Too many authentication failures"
)
"""ssh has one exit status for all of its errors, and only its words tell that a prompt may help."""
_PROXY_FAILURE_PATTERN = r"(kex_exchange_identification: .*\n)?Connection closed by UNKNOWN"
_BYPASSED_MASTER_TEXT = "master forward request failed"


class LoginRefused(NodeUnreachable):
    """The host, or our ssh, wants an answer from the user."""


class ProxyClosed(LoginRefused):
    """A jump host has refused us, or is out of reach. With ControlPersist, ssh hides which."""


class MasterBypassed(NodeUnreachable):
    """The user's `ControlMaster` could not open our tunnel, and a new login has failed."""


@asynccontextmanager
async def open_connection(
    launcher: Launcher,
    host: str,
    script: Sequence[str] = (),
    max_message_bytes: int = MAX_FIXED_MESSAGE_BYTES,
    *,
    is_source: bool = False,
) -> AsyncIterator[HostConnection]:
    """Run `gossipcache remote` on `host` for the block, or else a `script` with its arguments."""
    if script:
        process = await trio.to_thread.run_sync(partial(launcher.start_script, host, *script))
    else:
        process = await trio.to_thread.run_sync(partial(launcher.log_in, host, is_source=is_source))
    start_timeout_s = min(START_TIMEOUT_S, launcher.options.timeout_s or math.inf)
    login_hint = launcher.format_login_hint(host)
    connection = HostConnection(host, process, max_message_bytes, start_timeout_s, login_hint)
    try:
        async with trio.open_nursery() as nursery:
            connection.nursery = nursery
            nursery.start_soon(connection.send_heartbeats)
            nursery.start_soon(connection.collect_stderr)
            # `cancel_tunnel` needs this, and would otherwise delay our exit.
            if not script and launcher.has_tunnel:
                nursery.start_soon(trio.to_thread.run_sync, launcher.find_user_socket, host)
            yield connection
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        raise unwrap_single_error(group) from None
    finally:
        with trio.CancelScope(shield=True):
            await connection.aclose()
            if not script:
                cancel_tunnel = partial(launcher.cancel_tunnel, host, is_source=is_source)
                await trio.to_thread.run_sync(cancel_tunnel)


def _adopt_pipe(pipe: IO[bytes] | None) -> trio.lowlevel.FdStream:
    assert pipe is not None
    return trio.lowlevel.FdStream(_detach(pipe))


def _detach(pipe: IO[bytes] | trio.lowlevel.FdStream) -> int:
    """Close `pipe`, and return a blocking descriptor in its place."""
    with closing(pipe):
        return os.dup(pipe.fileno())


async def wait_for_process(process: subprocess.Popen[bytes]) -> int:
    # Hundreds of hosts may be installing, and must not use up the shared threads.
    limiter = trio.CapacityLimiter(1)
    return await trio.to_thread.run_sync(process.wait, abandon_on_cancel=True, limiter=limiter)


class HostConnection:
    """The standard streams of the process that leads to a host."""

    nursery: trio.Nursery
    """For the tasks that end with the connection. `open_connection` sets it."""

    def __init__(
        self,
        host: str,
        process: subprocess.Popen[bytes],
        max_message_bytes: int,
        start_timeout_s: float,
        login_hint: str,
    ) -> None:
        self.host = host
        self._start_timeout_s = start_timeout_s
        self._login_hint = login_hint
        self._process = process
        self._stdin = _adopt_pipe(process.stdin)
        self._stdout = _adopt_pipe(process.stdout)
        self._stderr = _adopt_pipe(process.stderr)
        self._send_lock = trio.Lock()
        self._paced_until = -math.inf
        self._read_bytes = _SEND_CHUNK_BYTES
        self._parser = MessageParser(max_message_bytes, is_from_host=True)
        self._inbox: deque[Message] = deque()
        self._has_answered = trio.Event()
        self._lane_pipes: LanePipes | None = None
        self._incoming_lanes: list[IO[bytes]] = []
        self._splitter: Splitter | None = None
        self._merger: Merger | None = None
        self._stderr_tail = b""
        self._stderr_closed = trio.Event()
        self.warnings: deque[str] = deque(maxlen=MAX_WARNINGS)
        """The warnings that `receive` has passed so far."""
        self.has_reported_failure = False
        """Whether the host has given up, as opposed to being lost."""
        self.install_path = ""
        """The directory in which the host has just installed a copy, if it has."""

    async def send(self, message: Message) -> None:
        """Send a message. If the host is gone, the next `receive` explains why."""
        self._log_message("sending", message)
        await self.upload(encode_message(message))

    async def send_without_timeout(self, message: Message, rate: int | None) -> None:
        """Send a message, at most at `rate` bytes per second.

        A busy host may hold us up for any time. So another task must be receiving, to notice if
        the host is lost.
        """
        self._log_message("sending", message)
        view = memoryview(encode_message(message))
        step = len(view) if rate is None else max(1, int(rate * _PACING_INTERVAL_S))
        async with self._send_lock:
            for start in range(0, len(view), step):
                part = view[start : start + step]
                if rate is not None:
                    earliest = trio.current_time() - _PACING_INTERVAL_S
                    self._paced_until = max(self._paced_until, earliest) + len(part) / rate
                    await trio.sleep_until(self._paced_until)
                with suppress(trio.BrokenResourceError):
                    await self._stdin.send_all(part)

    def limit_messages(self, max_bytes: int) -> None:
        self._parser.max_message_bytes = max_bytes

    def widen_pipes(self) -> None:
        """Let whole blocks pass in one call. The kernel allows a user only so many wide pipes."""
        self._read_bytes = BLOCK_BYTES
        for pipe in (self._stdin, self._stdout):
            with suppress_failed_call():
                fcntl.fcntl(pipe.fileno(), fcntl.F_SETPIPE_SZ, BLOCK_BYTES)

    def _log_message(self, verb: str, message: Message) -> None:
        # Only the type is logged, because some messages carry credentials.
        if not isinstance(message, Heartbeat):
            _log.debug("%s: %s %s", self.host, verb, type(message).__name__)

    async def upload(self, data: Buffer, progress: ByteProgressCallback = ignore_progress) -> None:
        """Write to the host's stdin, unless it is gone. Raises `TimedOut` if it does not read."""
        view, timeout_s = memoryview(data), self._get_timeout_s()
        async with self._send_lock:
            for start in range(0, len(view), _SEND_CHUNK_BYTES):
                chunk = view[start : start + _SEND_CHUNK_BYTES]
                with trio.move_on_after(timeout_s) as scope:
                    try:
                        await self._stdin.send_all(chunk)
                    except trio.BrokenResourceError:
                        return
                if scope.cancelled_caught:
                    raise self._make_timeout_error(timeout_s)
                progress(start + len(chunk))

    def _get_timeout_s(self) -> float:
        return SILENCE_TIMEOUT_S if self._has_answered.is_set() else self._start_timeout_s

    def take_lane_pipes(self) -> LanePipes | None:
        """Return the pipes that the host has offered, which can be used only once."""
        pipes, self._lane_pipes = self._lane_pipes, None
        return pipes

    async def stripe(self, lanes: Mapping[int, IO[bytes]], *, is_pull: bool) -> None:
        """Spread one direction over further `lanes`, which are keyed as in `LanePipes`."""
        if is_pull:
            self._incoming_lanes = list(lanes.values())
            await self.send(AskStripe(tuple(lanes)))
            return
        async with self._send_lock:
            with suppress(trio.BrokenResourceError):
                await self._stdin.send_all(encode_message(Stripe(tuple(lanes))))
            self._splitter = Splitter([_detach(self._stdin), *map(_detach, lanes.values())])
            self._stdin = trio.lowlevel.FdStream(self._splitter.descriptor)
        self.widen_pipes()

    def _merge_lanes(self) -> None:
        lanes = [_detach(self._stdout), *map(_detach, self._incoming_lanes)]
        self._incoming_lanes = []
        self._merger = Merger(lanes, self._parser.take_unparsed())
        self._stdout = trio.lowlevel.FdStream(self._merger.descriptor)
        self.widen_pipes()

    async def narrow(self) -> None:
        """Stop using the further lanes."""
        if self._splitter is None:
            await self.send(AskNarrow())
        else:
            self._splitter.narrow()

    async def abort(self) -> None:
        """Make `receive` fail. A host that is exiting anyway may first deliver its error."""
        await trio.sleep(EXIT_TIMEOUT_S)
        self._kill()

    def _kill(self) -> None:
        self._process.kill()
        if self._merger is not None:
            self._merger.end()

    async def wait_for_exit(self, timeout_s: float) -> tuple[int | None, list[str]]:
        """Return the exit status, or None after `timeout_s`, and the last lines of stderr."""
        with trio.move_on_after(timeout_s):
            await wait_for_process(self._process)
        with trio.move_on_after(EXIT_TIMEOUT_S):
            await self._stderr_closed.wait()
        lines = self._stderr_tail.decode(errors="replace").strip().splitlines()
        lines = [line for line in lines if not line.startswith("Warning: Permanently added")]
        # srun ends with the exit status of the task, which would hide the reason.
        own_lines = [line for line in lines if not re.match(r"srun: error: .* task \d+: ", line)]
        return self._process.returncode, [line.strip() for line in own_lines or lines]

    async def receive[M: Message](self, kind: type[M]) -> M:
        """Return the next message, which must be of this `kind`. See `receive_any` for errors."""
        message = await self.receive_any()
        if not isinstance(message, kind):
            raise make_unexpected_error(message)
        return message

    async def receive_any(self) -> Message:
        """Return the next message that is neither a heartbeat nor a warning.

        Raises:
            GossipcacheError: The host's own error, or the reason why we have lost it.
            UnsupportedVersion: The host has no executable of our build.
            NotPermitted: Nor can one be installed, because another user controls the place.
        """
        while True:
            match await self._read_message():
                case Heartbeat():
                    continue
                case Hello() as hello:
                    self._lane_pipes = hello.lane_pipes
                    return hello
                case Stripe() if self._incoming_lanes:
                    self._merge_lanes()
                case Warn(text):
                    self.warnings.append(text)
                case Failed(Interrupted.code, text):
                    # It has not heard from us for too long, or is shutting down.
                    raise NodeUnreachable(text, "run the same command again to resume")
                case Failed(code, text, hint):
                    self.has_reported_failure = True
                    raise from_code(code, text, hint)
                case message:
                    return message

    async def _read_message(self) -> Message:
        timeout_s = self._get_timeout_s()
        with trio.move_on_after(timeout_s) as scope:
            while not self._inbox:
                data = await self._stdout.receive_some(self._read_bytes)
                if not data:
                    raise await self._explain_exit()
                self._inbox += (message for message, _ in self._parser.feed(bytes(data)))
                if self._has_answered.is_set():  # A long message on a slow link is no silence.
                    scope.relative_deadline = timeout_s
            self._has_answered.set()
            self._log_message("received", self._inbox[0])
            return self._inbox.popleft()
        raise self._make_timeout_error(timeout_s)

    def _make_timeout_error(self, timeout_s: float) -> TimedOut:
        return TimedOut(f"no response for {timeout_s:g} s", self._login_hint)

    async def _explain_exit(self) -> GossipcacheError:
        if self._merger is not None and self._merger.has_invalid_frame:
            return ProtocolError("invalid message: a frame is repeated or too long")
        status, lines = await self.wait_for_exit(EXIT_TIMEOUT_S)
        cause = lines[-1] if lines else "the connection closed"
        if self._has_answered.is_set():
            return NodeUnreachable(cause, "run the same command again to resume")
        if status == _UNSAFE_BUILDS_STATUS:
            return NotPermitted(
                _LAUNCH_FAILURES[_UNSAFE_STATUS].format(cause=cause),
                f"on {self.host}, make sure that you own it, and remove others' write access;"
                f" or choose another place, as in 'gossipcache cluster add --install-dir DIR"
                f" {self.host}'",
            )
        if status in _LAUNCH_FAILURES:
            return UnsupportedVersion(
                _LAUNCH_FAILURES[status].format(cause=cause),
                "omit --no-install and `remote_command`, and this build is copied there",
            )
        stderr = "\n".join(lines)
        if status == SSH_FAILURE_STATUS and _BYPASSED_MASTER_TEXT in stderr:
            return MasterBypassed(cause, self._login_hint)
        prompt_hint = (
            "run the command in the foreground of a terminal,"
            f" or make 'ssh {self.host}' work without a prompt"
        )
        if status == SSH_FAILURE_STATUS and re.search(_REFUSAL_PATTERN, stderr):
            return LoginRefused(cause, prompt_hint)
        if status == SSH_FAILURE_STATUS and re.match(_PROXY_FAILURE_PATTERN, stderr):
            return ProxyClosed(cause, prompt_hint)
        return NodeUnreachable(cause, self._login_hint)

    async def finish(self) -> None:
        """Let the host clean up, and wait until it has."""
        with trio.move_on_after(FINISH_TIMEOUT_S), suppress(GossipcacheError):
            await self.send(Finish())
            while True:  # The end of the stream raises an error.
                await self.receive_any()

    async def send_heartbeats(self) -> None:
        await self._has_answered.wait()
        while True:
            await trio.sleep(HEARTBEAT_INTERVAL_S)
            await self.send(Heartbeat())

    async def collect_stderr(self) -> None:
        """Keep the end of stderr, and log each line. It includes the host's own log."""
        unfinished = b""
        async for data in self._stderr:
            self._stderr_tail = (self._stderr_tail + data)[-MAX_STDERR_BYTES:]
            *lines, unfinished = (unfinished[:MAX_STDERR_BYTES] + data).split(b"\n")
            for line in lines:
                _log.debug("%s: %s", self.host, line.decode(errors="replace").rstrip())
        self._stderr_closed.set()

    async def aclose(self) -> None:
        """Close the host's stdin, give it a moment to exit, and then kill the local process."""
        await self._stdin.aclose()
        # We wait for the end of stdout, because ssh itself also waits for forwarded connections.
        with trio.move_on_after(EXIT_TIMEOUT_S if self._has_answered.is_set() else 0):
            async for _ in self._stdout:
                pass
        self._kill()
        await wait_for_process(self._process)
        await self._stdout.aclose()
        await self._stderr.aclose()
