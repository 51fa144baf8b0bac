"""Connect the `broadcast` of one `send` to the feeder of its source, here or on a host."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from gossipcache.errors import ProtocolError, UnsupportedVersion
from gossipcache.model.results import HostStatus, SendSummary
from gossipcache.sending.sender.broadcast import Broadcast
from gossipcache.sending.sender.link import Feeder
from gossipcache.ssh import messages
from gossipcache.ssh.destinations import Destination
from gossipcache.ssh.host_row import StatusCallback
from gossipcache.ssh.install import Installer
from gossipcache.ssh.launcher import Launcher
from gossipcache.system.signals import run_interruptibly


class SendOutcome(NamedTuple):
    """The end of a run. It has no statuses if none of the source could be read."""

    statuses: tuple[HostStatus, ...]
    summary: SendSummary
    report: messages.Report
    refused: set[bytes]
    """The paths that some host has received, but has not put in place."""
    growing: set[bytes]
    """The files of which some host has only the start."""


@dataclass
class SendRun:
    """The arguments of `send`, once they are parsed. The methods block."""

    scan: messages.Scan
    compare: messages.Compare
    destinations: Sequence[Destination]
    launcher: Launcher
    progress: StatusCallback
    warn: Callable[[str], None]
    install: bool

    def __post_init__(self) -> None:
        self._timeout_s = self.launcher.options.timeout_s
        dry_run = self.compare.dry_run
        self._installer = Installer(self.launcher, may_install=self.install and not dry_run)
        self._would_install = self.install and dry_run and not self.launcher.options.remote_command

    def from_here(self, reserved_port: socket.socket) -> SendOutcome:
        """Send a source that is on this machine."""
        from gossipcache.sending.sender.feeder import open_feeder
        from gossipcache.sending.sender.source import Source

        source = Source(list(map(os.fsdecode, self.scan.paths)), self.scan)
        for warning in source.tree.list_warnings():
            self.warn(warning)

        async def run() -> SendOutcome:
            async with open_feeder(source, self.scan.options, reserved_port) as feeder:
                return await self._broadcast(feeder)

        return run_interruptibly(run)

    def from_host(self, host: str) -> SendOutcome:
        """Send a source that is on `host`."""
        from gossipcache.sending.sender.remote_source import open_remote_feeder

        async def run() -> SendOutcome:
            opening = open_remote_feeder(
                self._installer, host, self.scan, self._timeout_s, self.progress, self.warn
            )
            async with opening as feeder:
                return await self._broadcast(feeder)

        try:
            return run_interruptibly(run)
        except UnsupportedVersion as error:
            if self._would_install:
                error.hint = "omit `dry_run`, which installs nothing"
            raise

    async def _broadcast(self, feeder: Feeder) -> SendOutcome:
        broadcast = Broadcast(
            feeder,
            self._installer,
            self.compare,
            upload_rate=self.scan.options.upload_rate,
            timeout_s=self._timeout_s,
            would_install=self._would_install,
            progress=self.progress,
            warn=self.warn,
        )
        statuses = await broadcast.run(self.destinations if feeder.listing.entries else ())
        report = await feeder.build_report()
        if not (statuses or report.unreadable or report.changed):
            raise ProtocolError("invalid listing: it is empty")
        refused, growing = broadcast.find_incomplete_paths()
        return SendOutcome(statuses, broadcast.summarize(report), report, refused, growing)
