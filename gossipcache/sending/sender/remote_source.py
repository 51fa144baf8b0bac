"""Use a feeder on the host that has the source; see `host.source`.

All that it sends passes the `source_guard`.
"""

import math
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field

import trio

from gossipcache.errors import from_code
from gossipcache.model.results import SOURCE_INDEX
from gossipcache.sending.sender.link import HostLink
from gossipcache.sending.sender.source_guard import LoginGuard, SourceGuard
from gossipcache.ssh.connection import HostConnection
from gossipcache.ssh.destinations import Destination
from gossipcache.ssh.failures import raise_first_failure
from gossipcache.ssh.host_row import HostRow, StatusCallback
from gossipcache.ssh.install import Installer
from gossipcache.ssh.messages.common import (
    MAX_SOURCE_MESSAGE_BYTES,
    Failed,
    Message,
    make_unexpected_error,
)
from gossipcache.ssh.messages.send import (
    AskReport,
    AskRetry,
    Feed,
    FeedMessage,
    Relayed,
    Report,
    Retry,
    Scan,
    Scanned,
    StopFeeding,
)
from gossipcache.ssh.reconnector import Stalled


@asynccontextmanager
async def open_remote_feeder(
    installer: Installer,
    host: str,
    request: Scan,
    progress: StatusCallback,
    warn: Callable[[str], None],
) -> AsyncIterator[RemoteFeeder]:
    """Log in to `host`, and scan the source there. If the source fails, so does the block."""
    timeout_s = installer.launcher.options.timeout_s
    installation = HostRow(SOURCE_INDEX, Destination(host, ""), progress)
    connecting = installer.connect(
        host, installation.report_upload, MAX_SOURCE_MESSAGE_BYTES, is_source=True
    )
    async with connecting as connection:
        if installation.status.state == "installing":
            installation.update(
                state="done",
                install_bytes=installation.status.done_bytes,
                install_path=connection.install_path,
            )
        await connection.send(request)
        with _limit_wait(timeout_s):
            scanned = await connection.receive(Scanned)
        guard = await trio.to_thread.run_sync(SourceGuard, scanned.listing, request)
        connection.widen_pipes()
        connection.limit_messages(guard.max_message_bytes)
        for warning in connection.warnings:
            warn(f"{host}: {warning}")
        feeder = RemoteFeeder(connection, guard, scanned.listing, timeout_s)
        with raise_first_failure():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(feeder.read_messages)
                nursery.start_soon(feeder.write_messages)
                yield feeder
                nursery.cancel_scope.cancel()
        await connection.finish()


@contextmanager
def _limit_wait(timeout_s: float | None) -> Iterator[None]:
    with trio.move_on_after(timeout_s or math.inf) as scope:
        yield
    if scope.cancelled_caught:
        raise Stalled(
            f"the source has made no progress for {timeout_s:g} s",
            "check its disk, or allow more time with `timeout_s`",
        )


@dataclass
class _RelayedLogin:
    host_index: int
    outbox: trio.MemorySendChannel[FeedMessage]
    has_ended: trio.Event = field(default_factory=trio.Event)
    has_lost_file: bool = False


@dataclass(eq=False)
class RemoteFeeder:
    """A `Feeder` whose `read_messages` and `write_messages` must be running."""

    connection: HostConnection
    guard: SourceGuard
    compressed_listing: bytes
    timeout_s: float | None

    def __post_init__(self) -> None:
        self.listing = self.guard.listing
        self._add_outgoing, self._outgoing = trio.open_memory_channel[Message](0)
        self._logins: dict[int, _RelayedLogin] = {}
        self._login_guards: dict[int, LoginGuard] = {}
        """Only for the logins that have not ended, because each grows with the listing."""
        self._add_report, self._reports = trio.open_memory_channel[Report](0)
        self._expects_report = False

    async def feed(self, request: Feed, link: HostLink) -> None:
        async def relay_answers() -> None:
            while True:
                await self._send(Relayed(request.login, await link.receive()))

        outbox, unsent = trio.open_memory_channel[FeedMessage](0)
        self._login_guards[request.login] = self.guard.guard_login(request)
        self._logins[request.login] = _RelayedLogin(request.host_index, outbox)
        await self._send(request)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(relay_answers)
                async for message in unsent:
                    if isinstance(message, Failed):
                        raise from_code(message.code, message.message, message.hint)
                    await link.send(message)
        finally:
            unsent.close()
            del self._login_guards[request.login]
            with trio.CancelScope(shield=True):  # The end of `write_messages` ends this wait.
                await self._send(StopFeeding(request.login))

    async def should_retry(self, login: int, *, is_outage: bool) -> bool:
        relayed = self._logins.get(login)
        if relayed is None:
            return False
        await self._send(AskRetry(login, is_outage=is_outage))
        await relayed.has_ended.wait()
        return relayed.has_lost_file and self.guard.allow_retry(relayed.host_index)

    async def build_report(self) -> Report:
        self._expects_report = True
        with _limit_wait(self.timeout_s):
            await self._send(AskReport())
            return await self._reports.receive()

    async def read_messages(self) -> None:
        """Hand out the source's messages until cancelled. A slow host holds the source back."""
        while True:
            match await self.connection.receive_any():
                case Relayed(login, message) if login in self._login_guards:
                    if not isinstance(message, Failed):
                        self._login_guards[login].check(message)
                    with suppress(trio.BrokenResourceError):  # The login has ended.
                        await self._logins[login].outbox.send(message)
                case Relayed(login) if login in self._logins:
                    pass  # The source has yet to learn that this login has ended.
                case Retry(login, has_lost_file) if login in self._logins:
                    self._logins[login].has_lost_file = has_lost_file
                    self._logins[login].has_ended.set()
                case Report() as report if self._expects_report:
                    self.guard.check_report(report)
                    await self._add_report.send(report)
                case other:
                    raise make_unexpected_error(other)

    async def write_messages(self) -> None:
        """Write for all logins until cancelled, so that none can leave half a message behind."""
        with self._outgoing:
            async for message in self._outgoing:
                await self.connection.send(message)

    async def _send(self, message: Message) -> None:
        with suppress(trio.BrokenResourceError):  # The whole run is being cancelled.
            await self._add_outgoing.send(message)
