"""Make hosts permanent members of this machine's cluster. A host that fails does so alone."""

import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Literal

import trio
from msgspec import Struct

from gossipcache.admin.gateway_settings import select_settings
from gossipcache.admin.reachability import can_reach, listen_like_node, make_isolation_error
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import (
    Conflict,
    GossipcacheError,
    HomeInUse,
    NotPermitted,
    TimedOut,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.home.directory import Home
from gossipcache.home.identity import is_member
from gossipcache.home.system_node import has_system_node
from gossipcache.model.ids import parse_address
from gossipcache.model.results import BootMethod, ErrorReport, MemberInfo
from gossipcache.requests import InviteRequest, MembersRequest, PolicyRequest, StatusRequest
from gossipcache.ssh.connection import HostConnection
from gossipcache.ssh.destinations import get_machine_name
from gossipcache.ssh.failures import describe_failure, raise_first_failure
from gossipcache.ssh.install import Installer
from gossipcache.ssh.known_hosts import KnownHost, read_known_hosts, remember_host
from gossipcache.ssh.launcher import MAX_CONCURRENT_LOGINS, Launcher, SshOptions
from gossipcache.ssh.messages.add import (
    Dial,
    Enroll,
    Enrolled,
    Inspect,
    Isolated,
    Listen,
    Membership,
    Reached,
    Upgrade,
)
from gossipcache.ssh.messages.common import make_unexpected_error
from gossipcache.system.build import compute_build_id

INVITE_TTL_S = 600.0
ENROLL_TIMEOUT_S = 180.0
GOSSIP_TIMEOUT_S = 5.0
"""How long it may take us to hear that a member has restarted."""

MemberState = Literal[
    "connecting", "installing", "joining", "waiting", "upgrading",
    "joined", "upgraded", "started", "up to date", "skipped", "failed",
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
    install_path: str = ""
    """The directory in which it has put that copy."""
    profile: str = ""
    """The file in which the host has extended the `PATH` of login shells."""
    skip_reason: str = ""
    copied_settings: dict[str, str] = {}
    """The settings of this machine that the host has taken over."""

    def skip(self, reason: str) -> None:
        self.state, self.skip_reason = "skipped", reason

    def report_upload(self, sent_bytes: int, size_bytes: int) -> None:
        self.state, self.sent_bytes, self.total_bytes = "installing", sent_bytes, size_bytes


HostAction = Callable[[MemberStatus, HostConnection, Membership], Awaitable[None]]


def has_cluster(home: Home) -> bool:
    """Return whether this machine is a member, or uses the system-wide node."""
    home.check_available()
    return is_member(home) or has_system_node(home)


def check_has_cluster(home: Home) -> None:
    """Raise `UsageError` if this machine has no cluster to upgrade."""
    if not has_cluster(home):
        raise UsageError(
            "cannot upgrade the cluster: this machine is not a member of one",
            "omit --upgrade, and name the hosts, to create one",
        )


def choose_options(home: Home, hosts: Iterable[str], options: SshOptions) -> dict[str, SshOptions]:
    """Return `options` for each host. A member's copies stay in their place by default."""
    chosen = dict.fromkeys(hosts, options)
    for name, host in read_known_hosts(home).items():
        if name in chosen and not options.install_dir:
            chosen[name] = replace(options, install_dir=host.install_dir)
    return chosen


def find_differing_members(client: ControlClient) -> list[MemberInfo]:
    """Return the members that are not known to run the build of this command."""
    deadline = time.monotonic() + GOSSIP_TIMEOUT_S
    while True:
        members = client.send(MembersRequest()).members
        differing = [member for member in members if member.build != compute_build_id()]
        if not differing or time.monotonic() >= deadline:
            return differing
        time.sleep(0.2)


class HostVisitor:
    """Logs in to hosts in parallel, and keeps the status of each.

    Args:
        hosts: The hosts, and how each is reached.
        install: Whether to copy this build to the hosts that lack it.
        cache_dir: The directory below which new members keep their homes.
    """

    def __init__(
        self, hosts: Mapping[str, SshOptions], *, install: bool, cache_dir: str | None = None
    ) -> None:
        self._cache_dir = cache_dir
        self.statuses = [MemberStatus(host) for host in hosts]
        provide_launcher = cache(Launcher)
        self.launchers = {host: provide_launcher(options) for host, options in hosts.items()}
        # Hosts that are reached in the same way share one archive.
        self._provide_installer = cache(partial(Installer, may_install=install, needs_numpy=True))
        self._logins = trio.CapacityLimiter(MAX_CONCURRENT_LOGINS)

    async def visit(self, statuses: Sequence[MemberStatus], action: HostAction) -> None:
        """Run `action` for each of these hosts. An error ends up in the host's status."""
        async with trio.open_nursery() as nursery:
            for status in statuses:
                nursery.start_soon(self._visit_host, status, action)

    def close(self) -> None:
        """End the logins that have prompted. They outlast a visit, so that each host asks once."""
        for launcher in self.launchers.values():
            launcher.close()

    async def _visit_host(self, status: MemberStatus, action: HostAction) -> None:
        try:
            installer = self._provide_installer(self.launchers[status.host])
            connecting = installer.connect(status.host, status.report_upload)
            async with self._logins, connecting as connection:
                if connection.install_path:
                    status.install_bytes = status.sent_bytes
                    status.install_path = connection.install_path
                try:
                    await connection.send(Inspect(self._cache_dir))
                    await action(status, connection, await connection.receive(Membership))
                finally:
                    status.warnings = tuple(connection.warnings)
        except (GossipcacheError, OSError) as error:
            status.state = "failed"
            status.error = describe_failure(error)


async def check_hosts(home: Home, visitor: HostVisitor) -> None:
    """Fail the hosts that could not join the cluster that this machine is about to create."""

    async def check(
        status: MemberStatus, connection: HostConnection, membership: Membership
    ) -> None:
        if membership.cluster_id is not None:
            raise _make_other_cluster_error(status.host)
        status.state = "connecting"
        await _check_reachable(status.host, connection, request.addresses)
        await connection.send(request)
        with trio.move_on_after(ENROLL_TIMEOUT_S):
            if isinstance(await connection.receive_any(), Reached):
                return
        raise make_isolation_error(status.host, "this machine", request.addresses[0])

    with raise_first_failure():
        async with listen_like_node(home) as request:
            await visitor.visit(visitor.statuses, check)


async def _check_reachable(host: str, connection: HostConnection, seeds: tuple[str, ...]) -> None:
    """Raise `NodeUnreachable` if a node on `host` could join, but would then seem offline."""
    await connection.send(Listen(seeds))
    with trio.move_on_after(ENROLL_TIMEOUT_S):
        request = await connection.receive(Dial)
        if not await can_reach(request):
            raise make_isolation_error("this machine", host, request.addresses[0])
        return
    raise TimedOut("timed out waiting for it to listen", f"check the load on {host}")


class Enrollment:
    """One run of `cluster add`. Hosts join in parallel, but restart one at a time.

    Args:
        upgrade: Whether to have members run this build, instead of admitting hosts.
    """

    def __init__(self, client: ControlClient, visitor: HostVisitor, *, upgrade: bool) -> None:
        self.statuses = visitor.statuses
        self.failed_upgrade: str | None = None
        """The host whose node has been stopped, and has not started again."""
        self._client = client
        self._visitor = visitor
        self._is_upgrade = upgrade
        self._cluster_id = client.send(PolicyRequest()).cluster_id
        self._address = str(client.send(StatusRequest()).listen)
        self._members = {member.id: member for member in client.send(MembersRequest()).members}
        self._settings = select_settings(client.home)
        self._known_hosts = read_known_hosts(client.home)
        self._upgrade_lock = trio.Lock()

    def skip_former_members(self) -> None:
        """Do not log in to the hosts that this machine has added, but that have left since."""
        for status in self.statuses:
            if self._find_member(status.host) is None:
                status.skip("it is no longer a member")

    async def run(self) -> None:
        """Add or upgrade each host, and keep its status current."""
        pending = [status for status in self.statuses if status.state != "skipped"]
        if self._is_upgrade:
            # An earlier upgrade may have taken these down. They show whether this build starts.
            offline = [status for status in pending if self._is_offline(status.host)]
            await self._visitor.visit(offline, self._upgrade)
        remaining = [status for status in pending if status.state == "connecting"]
        await self._visitor.visit(remaining, self._upgrade if self._is_upgrade else self._add)

    def _find_member(self, host: str) -> MemberInfo | None:
        known = self._known_hosts.get(host)
        return None if known is None else self._members.get(known.node_id_hex)

    def _is_offline(self, host: str) -> bool:
        member = self._find_member(host)
        return member is not None and not member.reachable

    def _check_not_online(self, host: str) -> None:
        """Raise `Conflict` if `host` runs a member, although it has reported no cluster.

        A login such as `bob@gpu2` matches no name, so that a second user can have a node there.
        """
        for member in self._members.values():
            is_host = member.name == host or member == self._find_member(host)
            if is_host and member.reachable:
                raise Conflict(
                    "it is already a member, but not in its default home",
                    f"on {host}, make ~/.local/share/gossipcache a symlink to that node's home",
                )

    async def _add(
        self, status: MemberStatus, connection: HostConnection, membership: Membership
    ) -> None:
        if membership.cluster_id is None:
            _check_not_untrusted(status.host, self._members.values())
            self._check_not_online(status.host)
            status.state = "joining"
            request = InviteRequest(ttl_s=INVITE_TTL_S, uses=1)
            invite = await trio.to_thread.run_sync(self._client.send, request)
            await _check_reachable(status.host, connection, (self._address,))
            enroll = Enroll(invite=invite.code, settings=self._settings)
            await self._enroll(status, connection, enroll)
            status.state = "joined"
        elif membership.cluster_id != self._cluster_id:
            raise _make_other_cluster_error(status.host)
        elif membership.is_outdated:
            raise UnsupportedVersion("its node runs another build", "add --upgrade to restart it")
        else:
            await self._enroll(status, connection, Enroll())
            status.state = "up to date" if membership.is_running else "started"

    async def _upgrade(
        self, status: MemberStatus, connection: HostConnection, membership: Membership
    ) -> None:
        if membership.cluster_id != self._cluster_id or membership.node_id_hex not in self._members:
            status.skip("it is not a member")
        elif membership.obstacle and not membership.is_running:
            status.skip(f"it stays stopped, because {membership.obstacle}")
        elif membership.is_running and not membership.is_outdated:
            await self._enroll(status, connection, Upgrade())  # Its boot entry may be old.
            status.state = "up to date"
        else:
            await self._restart(status, connection)

    async def _restart(self, status: MemberStatus, connection: HostConnection) -> None:
        status.state = "waiting"
        async with self._upgrade_lock:
            # A build that does not start must not take the whole cluster down.
            if self.failed_upgrade:
                raise Conflict(
                    f"not upgraded, because {self.failed_upgrade} has failed",
                    f'run "gossipcache node logs" on {self.failed_upgrade}',
                )
            status.state = "upgrading"
            try:
                await self._enroll(status, connection, Upgrade())
            except GossipcacheError as error:
                if not isinstance(error, HomeInUse):  # That node has not been stopped.
                    self.failed_upgrade = status.host
                raise
            status.state = "upgraded"

    async def _enroll(
        self,
        status: MemberStatus,
        connection: HostConnection,
        request: Enroll | Upgrade,
    ) -> None:
        with trio.move_on_after(ENROLL_TIMEOUT_S):
            await connection.send(request)
            match await connection.receive_any():
                case Enrolled() as enrolled:
                    self._record_enrollment(status, enrolled)
                    return
                case Isolated():
                    raise make_isolation_error(status.host, "this machine", self._address)
                case other:
                    raise make_unexpected_error(other)
        raise TimedOut(
            "timed out waiting for its node", f'run "gossipcache doctor" on {status.host}'
        )

    def _record_enrollment(self, status: MemberStatus, enrolled: Enrolled) -> None:
        status.boot_method, status.profile = enrolled.boot_method, enrolled.profile
        status.copied_settings = {
            key: value for key, value in self._settings.items() if key in enrolled.copied_keys
        }
        options = self._visitor.launchers[status.host].options
        known = KnownHost(
            enrolled.node_id_hex, options.rsh, options.remote_command, options.install_dir
        )
        remember_host(self._client.home, status.host, known)


def _make_other_cluster_error(host: str) -> Conflict:
    return Conflict(
        "it is a member of another cluster", f'run "gossipcache cluster leave" on {host} first'
    )


def _check_not_untrusted(host: str, members: Iterable[MemberInfo]) -> None:
    """Raise `NotPermitted` if `host` has the name or address of a member that is not trusted.

    Such a machine could become trusted by claiming that it has no cluster. We go by the name that
    our user has typed, because the host can report any.
    """
    full_name = get_machine_name(host)
    names = {full_name, full_name.partition(".")[0]}
    for member in members:
        aliases = {member.name.lower(), *(parse_address(text).host for text in member.addresses)}
        if not member.is_trusted and names & aliases:
            raise NotPermitted(
                f"it reports no cluster, but {member.name} is a member that is not known to be"
                " trusted",
                "to trust it, run 'gossipcache cluster invite', and the printed command there",
            )
