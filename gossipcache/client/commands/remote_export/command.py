"""Run one export on several members at the same time. A host fails alone."""

import dataclasses
import math
import os
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AsyncExitStack, closing

import trio
from msgspec.structs import replace

from gossipcache.client.commands.export.destination import is_stdout
from gossipcache.client.commands.remote_export.member import (
    ExportJob,
    encode_job,
    make_stream_error,
)
from gossipcache.client.transport.api import RESPONSE_GRACE_S, ControlClient
from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    TimedOut,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.model.hints import format_command
from gossipcache.model.results import (
    ExportResult,
    HostStatus,
    Progress,
    ProgressCallback,
    SendSummary,
)
from gossipcache.model.units import format_truncated_list
from gossipcache.requests import (
    ExportRequest,
    MembersRequest,
    PolicyRequest,
    ResolveRequest,
    StatusRequest,
)
from gossipcache.ssh.connection import HostConnection
from gossipcache.ssh.destinations import Destination, expand_hosts
from gossipcache.ssh.failures import describe_failure, raise_failures
from gossipcache.ssh.host_row import HostRow, StatusCallback
from gossipcache.ssh.install import Installer
from gossipcache.ssh.known_hosts import read_known_hosts, recall_options
from gossipcache.ssh.launcher import MAX_CONCURRENT_LOGINS, Launcher, SshOptions
from gossipcache.ssh.messages.common import MAX_SOURCE_MESSAGE_BYTES, make_unexpected_error
from gossipcache.ssh.messages.export import Export, Exported, Exporting
from gossipcache.ssh.reconnector import Reconnector
from gossipcache.system.concurrency import run_with_background
from gossipcache.system.os_errors import failed_call
from gossipcache.system.signals import run_interruptibly

ALL_HOSTS = "all"
POLL_INTERVAL_S = 0.1
TIMEOUT_GRACE_S = RESPONSE_GRACE_S + 2
"""Lets a host report its own timeout, which has the cause."""


class RemoteExport:
    """One run of `export --hosts`. Creating it resolves the name, so that all get one version.

    Args:
        target: The path of `request` as the user has written it.
        hosts: Names as ssh accepts them, ranges, or `ALL_HOSTS`.
    """

    def __init__(
        self,
        client: ControlClient,
        request: ExportRequest,
        target: str,
        hosts: Iterable[str],
        *,
        may_start_node: bool,
    ) -> None:
        if is_stdout(target):
            raise make_stream_error(target)
        self._started_at = time.monotonic()
        self._client = client
        self._target = target
        self._timeout_s = client.deadline.delegate("export")
        self._hosts, self._left_out_names = _select_hosts(client, hosts)
        self._known_options = recall_options(client.home)
        self._resolved = client.send(ResolveRequest(request.task))
        task = replace(
            request.task, blob_id=self._resolved.blob_id, version=self._resolved.version or None
        )
        self._job = ExportJob(
            request=replace(request, task=task),
            target=os.fsencode(target),
            may_start_node=may_start_node,
            cluster_id=client.send(PolicyRequest()).cluster_id,
            sender_node=client.send(StatusRequest()).id,
        )
        self._logins = trio.CapacityLimiter(MAX_CONCURRENT_LOGINS)
        self._rows: list[HostRow] = []
        self._results: list[Exported] = []
        self._is_cancelled = False

    def run(
        self,
        progress: StatusCallback,
        report: Callable[[SendSummary], None],
        warn: Callable[[str], None],
    ) -> None:
        """Export on all hosts. The callbacks and the errors are those of `send`."""

        async def visit_hosts() -> None:
            async with trio.open_nursery() as nursery:
                for index, host in enumerate(self._hosts):
                    row = HostRow(index, Destination(host, self._target), progress)
                    row.update()
                    self._rows.append(row)
                    nursery.start_soon(self._visit_host, row, warn)

        if self._left_out_names:
            names = format_truncated_list(self._left_out_names)
            warn(f"'{ALL_HOSTS}' leaves out the members that this machine has not added: {names}")
        run_interruptibly(lambda: run_with_background(self._watch_cancellation, visit_hosts))
        if not self._job.request.dry_run:
            report(self._summarize())
        raise_failures(f"export {self._job.request.task.cid} to", self._list_statuses())

    def run_for_library(self, progress: ProgressCallback | None) -> ExportResult:
        """Like `run`, but add up the hosts' progress and results."""
        warnings: list[str] = []
        # The caller's thread may have an event loop, or may hand `progress` over to one.
        with ThreadPoolExecutor(1) as executor:
            call = executor.submit(self.run, lambda _: None, lambda _: None, warnings.append)
            try:
                while wait([call], POLL_INTERVAL_S).not_done:
                    if progress is not None:
                        progress(self._sum_progress())
            finally:
                self._is_cancelled = True
        call.result()
        statuses = self._list_statuses()
        return ExportResult(
            path=self._target,
            size=self._results[0].size,
            seconds=time.monotonic() - self._started_at,
            resumed_bytes=sum(max(0, item.size - item.network_bytes) for item in self._results),
            digest=self._resolved.digest,
            warnings=tuple(dict.fromkeys(warnings)),
            network_bytes=sum(status.network_bytes for status in statuses),
            wire_bytes=sum(status.wire_bytes for status in statuses),
            version=self._resolved.version,
            added=sum(status.added for status in statuses),
            updated=sum(status.updated for status in statuses),
            deleted=sum(status.deleted for status in statuses),
            hosts=statuses,
        )

    def _list_statuses(self) -> tuple[HostStatus, ...]:
        return tuple(row.status for row in self._rows)

    def _sum_progress(self) -> Progress:
        statuses = self._list_statuses()
        done_bytes = sum(status.done_bytes for status in statuses)
        return Progress("downloading", done_bytes, sum(status.total_bytes for status in statuses))

    def _summarize(self) -> SendSummary:
        # One copy is the largest download among the hosts that have written a file.
        copy_bytes = 0
        for result in self._results:
            if result.done.added or result.done.updated:
                copy_bytes = max(copy_bytes, result.network_bytes)
        return SendSummary(
            size_bytes=copy_bytes,
            source_bytes=sum(item.sender_bytes for item in self._results),
            wire_bytes=sum(item.sender_wire_bytes for item in self._results),
            seconds=time.monotonic() - self._started_at,
            separated_hosts={},
        )

    async def _watch_cancellation(self) -> None:
        while True:
            if self._is_cancelled or self._client.is_aborted:
                raise Interrupted("the export was cancelled")
            await trio.sleep(POLL_INTERVAL_S)

    async def _visit_host(self, row: HostRow, warn: Callable[[str], None]) -> None:
        host = row.destination.host
        options = self._known_options.get(host, SshOptions())
        launcher = Launcher(dataclasses.replace(options, timeout_s=self._timeout_s))
        installer = Installer(launcher, may_install=False)
        reconnector = Reconnector(host, launcher.options, warn)
        try:
            with closing(launcher):
                while not row.finished.is_set():
                    await self._log_in_and_export(row, installer, reconnector, warn)
        except (GossipcacheError, failed_call()) as error:
            if isinstance(error, UnsupportedVersion):
                error.hint = self._suggest_upgrade(host)
            row.update(state="failed", error=describe_failure(error))

    async def _log_in_and_export(
        self,
        row: HostRow,
        installer: Installer,
        reconnector: Reconnector,
        warn: Callable[[str], None],
    ) -> None:
        """Finish `row`, or return after an outage, when the next login is due."""
        host = row.destination.host
        connecting = installer.connect(host, row.report_upload, MAX_SOURCE_MESSAGE_BYTES)
        connection: HostConnection | None = None
        try:
            async with AsyncExitStack() as stack:
                async with self._logins:
                    connection = await stack.enter_async_context(connecting)
                await self._follow_export(row, connection, warn)
        except GossipcacheError as error:
            reconnector.record_progress(row.status.done_bytes)
            # An export that has failed by itself has already waited for its holders.
            has_failed = connection is not None and connection.has_reported_failure
            if has_failed or not reconnector.is_outage(error):
                raise
            row.update(state="reconnecting")
            await reconnector.wait(error)

    def _suggest_upgrade(self, host: str) -> str:
        if host in self._known_options:
            return "run 'gossipcache cluster add --upgrade'"
        return f"run {format_command('cluster add', host)}, with --upgrade if it is a member"

    async def _follow_export(
        self, row: HostRow, connection: HostConnection, warn: Callable[[str], None]
    ) -> None:
        host = row.destination.host
        row.update(state="comparing")
        timeout_s = self._client.deadline.delegate("start the export")
        job = replace(self._job, request=replace(self._job.request, timeout_s=timeout_s))
        await connection.send(Export(encode_job(job), host))
        with trio.move_on_after((timeout_s or math.inf) + TIMEOUT_GRACE_S):
            while True:
                answer = await connection.receive_any()
                while connection.warnings:
                    warn(f"{host}: {connection.warnings.popleft()}")
                match answer:
                    case Exporting(done_bytes, total_bytes):
                        row.update(
                            state="receiving", done_bytes=done_bytes, total_bytes=total_bytes
                        )
                    case Exported(done, _, network_bytes):
                        self._results.append(answer)
                        row.update(is_cached=not network_bytes)
                        row.complete(done, network_bytes=network_bytes, wire_bytes=done.wire_bytes)
                        return
                    case _:
                        raise make_unexpected_error(answer)
        raise TimedOut(
            f"it has not finished within {self._timeout_s:g} s",
            "check its disk, or allow more time with `timeout_s`",
        )


def _select_hosts(client: ControlClient, patterns: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the hosts, and the names of the other members that `ALL_HOSTS` does not cover."""
    hosts = expand_hosts(patterns)
    names_by_id: dict[str, str] = {}
    if ALL_HOSTS in hosts:
        hosts.remove(ALL_HOSTS)
        members = client.send(MembersRequest()).members
        names_by_id = {member.id: member.name for member in members}
        for name, known in sorted(read_known_hosts(client.home).items()):
            if known.node_id_hex in names_by_id:
                hosts.append(name)
                del names_by_id[known.node_id_hex]  # It may have been added under two names.
        names_by_id.pop(client.send(StatusRequest()).id, None)
    if not hosts:
        raise UsageError(
            "cannot export to hosts: none is named, or this machine has added none",
            "name them, as in `hosts=['gpu2', 'gpu3']`",
        )
    return list(dict.fromkeys(hosts)), sorted(set(names_by_id.values()).difference(hosts))
