"""Make hosts permanent members of this machine's cluster. A host that fails does so alone."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import trio
from msgspec import Struct

from gossipcache.admin.lifecycle import is_outdated, try_enable_node
from gossipcache.admin.local_home import LocalHome
from gossipcache.admin.membership import create_cluster
from gossipcache.client.api import ControlClient
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    HomeInUse,
    NodeUnreachable,
    NotPermitted,
    TimedOut,
    UnsupportedVersion,
)
from gossipcache.home.system_node import has_system_node
from gossipcache.model.ids import parse_address
from gossipcache.model.results import BootMethod, ErrorReport, MemberInfo
from gossipcache.requests import InviteRequest, MembersRequest, PolicyRequest, StatusRequest
from gossipcache.ssh import messages
from gossipcache.ssh.failures import describe_failure
from gossipcache.ssh.install import Installer
from gossipcache.ssh.launcher import MAX_CONCURRENT_LOGINS, HostConnection

INVITE_TTL_S = 600.0
ENROLL_TIMEOUT_S = 180.0

MemberState = Literal[
    "connecting", "installing", "joining", "waiting", "upgrading",
    "joined", "upgraded", "started", "up to date", "failed",
]  # fmt: skip


class MemberStatus(Struct):
    """The progress or the outcome of `cluster add` on one host."""

    host: str
    state: MemberState = "connecting"
    boot_method: BootMethod | None = None
    warnings: tuple[str, ...] = ()
    error: ErrorReport | None = None
    sent_bytes: int = 0
    total_bytes: int = 0
    """The progress of the installation."""
    install_bytes: int = 0
    """The size of the copy of gossipcache that the host has installed."""
    profile: str = ""
    """The file in which the host has extended the `PATH` of login shells."""

    def report_upload(self, sent_bytes: int, size_bytes: int) -> None:
        self.state, self.sent_bytes, self.total_bytes = "installing", sent_bytes, size_bytes


@dataclass(frozen=True)
class Founder:
    """This machine, after `cluster add` has created a cluster on it."""

    recovery_path: Path
    boot_method: BootMethod | None


def ensure_cluster(local: LocalHome) -> Founder | None:
    """Create a cluster that starts at boot. Return None if this machine has one already."""
    home = local.home
    if home.is_member() and is_outdated(home):
        local.warn("this machine's node runs another build", "run 'gossipcache node restart'")
    if home.is_member() or has_system_node(home):
        return None
    created = create_cluster(local)
    return Founder(created.recovery_path, try_enable_node(local))


class Enrollment:
    """One run of `cluster add`. Hosts join in parallel, but restart one at a time.

    Args:
        upgrade: Whether to restart the nodes that run another build.
    """

    def __init__(self, client: ControlClient, installer: Installer, *, upgrade: bool) -> None:
        self._client = client
        self._installer = installer
        self._may_upgrade = upgrade
        self._cluster_id = client.send(PolicyRequest()).cluster_id
        self._members = client.send(MembersRequest()).members
        self._logins = trio.CapacityLimiter(MAX_CONCURRENT_LOGINS)
        self._upgrade_lock = trio.Lock()
        self._failed_upgrade: str | None = None

    async def run(self, statuses: Sequence[MemberStatus]) -> None:
        """Add the host of each status, and keep the status current."""
        async with trio.open_nursery() as nursery:
            for status in statuses:
                nursery.start_soon(self._add_host, status)

    async def _add_host(self, status: MemberStatus) -> None:
        try:
            connecting = self._installer.connect(status.host, status.report_upload)
            async with self._logins, connecting as connection:
                status.install_bytes = status.sent_bytes
                try:
                    await self._update_host(status, connection)
                finally:
                    status.warnings = tuple(connection.warnings)
        except (GossipcacheError, OSError) as error:
            status.state = "failed"
            status.error = describe_failure(error)

    async def _update_host(self, status: MemberStatus, connection: HostConnection) -> None:
        await connection.send(messages.Inspect())
        membership = await connection.receive(messages.Membership)
        if membership.cluster_id is None:
            _check_not_untrusted(status.host, self._members)
            status.state = "joining"
            request = InviteRequest(ttl_s=INVITE_TTL_S, uses=1)
            invite = await trio.to_thread.run_sync(self._client.send, request)
            await self._enroll(status, connection, messages.Enroll(invite=invite.code))
            status.state = "joined"
        elif membership.cluster_id != self._cluster_id:
            raise Conflict(
                "it is a member of another cluster",
                f"run 'gossipcache cluster leave' on {status.host} first",
            )
        elif membership.is_outdated:
            await self._upgrade(status, connection)
        else:
            await self._enroll(status, connection, messages.Enroll())
            status.state = "up to date" if membership.is_running else "started"

    async def _upgrade(self, status: MemberStatus, connection: HostConnection) -> None:
        if not self._may_upgrade:
            raise UnsupportedVersion("its node runs another build", "add --upgrade to restart it")
        status.state = "waiting"
        async with self._upgrade_lock:
            # A build that does not start must not take the whole cluster down.
            if self._failed_upgrade:
                raise Conflict(
                    f"not upgraded, because {self._failed_upgrade} has failed",
                    f"run 'gossipcache node logs' on {self._failed_upgrade}",
                )
            status.state = "upgrading"
            try:
                await self._enroll(status, connection, messages.Enroll(restart=True))
            except GossipcacheError as error:
                if not isinstance(error, HomeInUse):  # That node has not been stopped.
                    self._failed_upgrade = status.host
                raise
            status.state = "upgraded"

    async def _enroll(
        self, status: MemberStatus, connection: HostConnection, request: messages.Enroll
    ) -> None:
        with trio.move_on_after(ENROLL_TIMEOUT_S):
            await connection.send(request)
            match await connection.receive_any():
                case messages.Enrolled(method, profile):
                    status.boot_method, status.profile = method, profile
                    return
                case messages.Isolated():
                    raise self._make_isolation_error(status.host)
                case other:
                    raise messages.make_unexpected_error(other)
        raise TimedOut(
            "timed out waiting for its node", f"run 'gossipcache doctor' on {status.host}"
        )

    def _make_isolation_error(self, host: str) -> NodeUnreachable:
        address = parse_address(str(self._client.send(StatusRequest()).listen))
        return NodeUnreachable(
            f"{host} cannot reach this machine on port {address.port}",
            f"open port {address.port} for TCP and UDP in the firewalls of both,"
            " and run the same command again",
        )


def _check_not_untrusted(host: str, members: Sequence[MemberInfo]) -> None:
    """Raise `NotPermitted` if `host` has the name or address of a member that is not trusted.

    Such a machine could become trusted by claiming that it has no cluster. We go by the name that
    our user has typed, because the host can report any.
    """
    full_name = host.rpartition("@")[2].lower()
    names = {full_name, full_name.partition(".")[0]}
    for member in members:
        aliases = {member.name.lower(), *(parse_address(text).host for text in member.addresses)}
        if not member.is_trusted and names & aliases:
            raise NotPermitted(
                f"it reports no cluster, but {member.name} is a member that is not known to be"
                " trusted",
                "to trust it, run 'gossipcache cluster invite', and the printed command there",
            )
