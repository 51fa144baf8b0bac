"""Connect the `broadcast` of one `send` to the feeder of its source, here or on a host."""

import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from gossipcache.errors import GossipcacheError, ProtocolError, UnsupportedVersion, from_code
from gossipcache.model.results import HostStatus, SendSummary
from gossipcache.protocol.listing import DirectoryEntry, Listing
from gossipcache.sending.sender.broadcast import Broadcast
from gossipcache.sending.sender.link import Feeder
from gossipcache.sending.sender.login import Host
from gossipcache.ssh.connection import HostConnection
from gossipcache.ssh.destinations import Destination
from gossipcache.ssh.host_row import StatusCallback
from gossipcache.ssh.install import Installer
from gossipcache.ssh.launcher import Launcher
from gossipcache.ssh.messages.send import CompareOptions, Report, Scan
from gossipcache.ssh.reconnector import Reconnector
from gossipcache.system.filesystem import list_top_names
from gossipcache.system.signals import run_interruptibly
lazy from gossipcache.sending.sender.feeder import open_feeder
lazy from gossipcache.sending.sender.remote_source import open_remote_feeder
lazy from gossipcache.sending.sender.source import Source


class SendOutcome(NamedTuple):
    """The end of a run. It has no statuses if none of the source could be read."""

    statuses: tuple[HostStatus, ...]
    summary: SendSummary
    report: Report
    refused: set[bytes]
    """The paths that some host has received, but has not put in place."""
    growing: set[bytes]
    """The files of which some host has only the start."""
    empty_names: tuple[bytes, ...]
    """The sources without any file, whose copies some host has kept in spite of `delete`."""


@dataclass
class SendRun:
    """The arguments of `send`, once they are parsed. The methods block."""

    scan: Scan
    compare_options: CompareOptions
    destinations: Sequence[Destination]
    launcher: Launcher
    progress: StatusCallback
    warn: Callable[[str], None]
    install: bool

    def __post_init__(self) -> None:
        self._hosts: list[Host] = []
        self._first_listing: Listing | None = None
        dry_run = self.compare_options.dry_run
        self._installer = Installer(self.launcher, may_install=self.install and not dry_run)
        self._would_install = self.install and dry_run and not self.launcher.options.remote_command

    def from_here(self, reserved_port: socket.socket) -> SendOutcome:
        """Send a source that is on this machine."""
        source = Source(list(map(os.fsdecode, self.scan.paths)), self.scan)
        for warning in source.tree.list_warnings():
            self.warn(warning)

        async def run() -> SendOutcome:
            async with open_feeder(source, self.scan.options, reserved_port) as feeder:
                return await self._broadcast(feeder, self.progress)

        return run_interruptibly(run)

    def from_host(self, host: str) -> SendOutcome:
        """Send a source that is on `host`."""
        try:
            return run_interruptibly(partial(self._follow_source, host))
        except GossipcacheError as error:
            hint = error.hint
            if isinstance(error, UnsupportedVersion) and self._would_install:
                hint = "omit `dry_run`, which installs nothing"
            raise from_code(error.code, f"{host}: {error.message}", hint) from error

    async def _follow_source(self, name: str) -> SendOutcome:
        """Broadcast from a host. After an outage, scan it again for the unfinished hosts."""

        def report(status: HostStatus) -> None:
            fed = (host for host in self._hosts if host.status.state != "installing")
            reconnector.record_progress(sum(host.status.done_bytes for host in fed))
            self.progress(status)

        reconnector = Reconnector(name, self.launcher.options, self.warn)
        while True:
            opening = open_remote_feeder(self._installer, name, self.scan, self.progress, self.warn)
            try:
                async with opening as feeder:
                    return await self._broadcast(feeder, report, feeder.connection)
            except GossipcacheError as error:
                if not reconnector.is_outage(error):
                    raise
                for host in self._hosts:
                    host.update(state="reconnecting")
                await reconnector.wait(error)

    async def _broadcast(
        self,
        feeder: Feeder,
        progress: StatusCallback,
        source_connection: HostConnection | None = None,
    ) -> SendOutcome:
        if not self._hosts:
            for index, destination in enumerate(self.destinations):
                reconnector = Reconnector(destination.host, self.launcher.options, self.warn)
                self._hosts.append(Host(index, destination, progress, reconnector))
        vanished = self._find_vanished(feeder.listing)
        broadcast = Broadcast(
            feeder,
            self._installer,
            compare_options=replace(self.compare_options, vanished=vanished),
            feed_options=self.scan.options,
            source_connection=source_connection,
            would_install=self._would_install,
            warn=self.warn,
        )
        statuses = await broadcast.run(self._hosts if feeder.listing.entries else ())
        report = await feeder.build_report()
        report = replace(report, changed=(*report.changed, *vanished))
        if not (statuses or report.unreadable or report.changed):
            raise ProtocolError("invalid listing: it is empty")
        return SendOutcome(
            statuses,
            broadcast.summarize(report),
            report,
            refused=broadcast.collect_paths(lambda done: done.refused),
            growing=broadcast.collect_paths(lambda done: done.growing),
            empty_names=list_top_names(broadcast.collect_paths(lambda done: done.spared)),
        )

    def _find_vanished(self, listing: Listing) -> tuple[bytes, ...]:
        """Return what only the first scan had. After a reboot, a volume may be missing or wiped."""
        if self._first_listing is None:
            self._first_listing = listing
            return ()
        return tuple(_list_files_and_links(self._first_listing) - _list_files_and_links(listing))


def _list_files_and_links(listing: Listing) -> set[bytes]:
    return {entry.path for entry in listing.entries if not isinstance(entry, DirectoryEntry)}
