"""Start and stop a scheduler's services as this node's roles change."""

from dataclasses import dataclass
from functools import partial
from math import inf

import trio

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.membership.service import MembershipService, keepalive_loop
from gossipcache.dht.records.client import INITIAL_SYNC_TIMEOUT_S
from gossipcache.dht.records.server import RecordServer
from gossipcache.errors import UnsupportedVersion
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import RpcTransport
from gossipcache.node.audit import AuditLog
from gossipcache.node.cluster.forget import ForgetService
from gossipcache.node.cluster.standby import RoleSelector
from gossipcache.schedule.server import SchedulerServer
from gossipcache.system.concurrency import Wakeup, supervise
from gossipcache.system.metrics import Metrics

DUPLICATE_KEY_POLL_INTERVAL_S = 1.0
"""How often to retry joining while another running member is using this node's key."""


@dataclass
class RoleSwitcher:
    """Runs the node in the roles that `selector` chooses. Creating it sets the first ones."""

    node_id: NodeId
    metrics: Metrics
    trust: TrustStore
    transport: RpcTransport
    membership: MembershipService
    record_server: RecordServer
    scheduler: SchedulerServer
    audit: AuditLog
    forgetter: ForgetService
    selector: RoleSelector

    def __post_init__(self) -> None:
        self._credentials_changed = Wakeup()
        self.ring_join_attempted = trio.Event()
        self._set_roles(self.selector.choose_roles())

    def on_credentials_changed(self) -> None:
        self._credentials_changed.notify()

    async def run(self) -> None:
        """Act as a scheduler or as a peer, and switch whenever the credentials say so."""
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._serve_current_roles)
                while self.selector.choose_roles() == self._roles:
                    await self._credentials_changed.wait_until(inf)
                nursery.cancel_scope.cancel()
            self._set_roles(self.selector.choose_roles())
            is_promoted = "scheduler" in self._roles
            self.audit.log_event(
                "promoted to scheduler" if is_promoted else "scheduler stepped down"
            )

    def _set_roles(self, roles: frozenset[str]) -> None:
        self._roles = roles
        self.record_server.set_active("scheduler" in roles)
        self.scheduler.reset()
        self.membership.set_roles(roles)

    async def _serve_current_roles(self) -> None:
        is_scheduler = "scheduler" in self._roles
        async with trio.open_nursery() as nursery:
            if is_scheduler:
                await nursery.start(self.scheduler.run)
            if is_scheduler and self.trust.cluster.requires_admission:
                keepalive = partial(keepalive_loop, self.transport, self.membership, self.node_id)
                auto_forget = self.forgetter.auto_forget_loop
                nursery.start_soon(supervise, self.metrics, "keepalive loop", keepalive)
                nursery.start_soon(supervise, self.metrics, "forget loop", auto_forget)
            await self._join_ring(nursery)
            self.ring_join_attempted.set()
            await self.selector.toggle_standby()

    async def _join_ring(self, nursery: trio.Nursery) -> None:
        """Join the ring once this node is a member and has synced its records.

        If no seed responds, the node proceeds after a timeout, and its writes are provisional. A
        node that shares its key with a running member stores no records, because the schedulers
        cannot tell the two apart.
        """
        with trio.move_on_after(INITIAL_SYNC_TIMEOUT_S):
            await self.membership.join_attempted.wait()
        while self.membership.has_duplicate_key:
            with trio.move_on_after(DUPLICATE_KEY_POLL_INTERVAL_S):
                await self.membership.joined.wait()
        attempted = trio.Event()

        async def run_records() -> None:
            try:
                if self.record_server.is_active:
                    await self.record_server.run()
            finally:
                attempted.set()  # Serve what we can, even if the records are unreadable.

        async def activate() -> None:
            await self.record_server.wait_synced()
            self.membership.mark_active()
            attempted.set()

        run_supervised = partial(supervise, fatal=(UnsupportedVersion,))
        nursery.start_soon(run_supervised, self.metrics, "record server", run_records)
        nursery.start_soon(activate)
        await attempted.wait()
