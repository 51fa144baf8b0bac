"""Split a small cluster for longer than it remembers, and check who comes back and who stays out.

The seed decides the sides, the roles, a firewall, the stops and restarts, the length of the outage,
and how one more machine goes for good. No node has a seed address, as after any real restart.
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Literal, get_args

import trio

from gossipcache.dht.records.mutations import TOMBSTONE_RETENTION_S
from gossipcache.dht.records.server import PURGE_DELAY_S
from gossipcache.errors import EntryNotFound
from gossipcache.model.config import SwimConfig
from gossipcache.model.ids import derive_task_id
from sim.cluster.cluster import SimCluster
from sim.cluster.machine import SimMachine
from sim.cluster.security import SimAuthority
from sim.faults import Partition
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.impairment import Impairment
from sim.scenarios.helpers.partitions import FILE_BYTES, expect_recovered

Departure = Literal["leave", "forget", "revoke", "switch off"]

MEMBER_TTL_S = 120.0
DETECTION_S = 35.0
REAPING_S = DETECTION_S + MEMBER_TTL_S
MERGE_TIMEOUT_S = 60.0
SETTLE_S = 15.0
MAX_DIALS_PER_MINUTE = 20
"""At the address of a machine that is only off. A dead member gets about 50."""


@scenario("partition-merge", nodes=5, light=True, limit_s=1500.0)
async def partition_merge(ctx: ScenarioContext) -> None:
    """Outlast the memory of both sides of a partition; they must merge, without those who left."""
    run = _MergeRun(ctx)
    await run.start()
    await run.remove_machine()
    await run.split()
    await run.check_merge()
    await run.check_absence()


@scenario("mutual-forget", nodes=2, light=True)
async def mutual_forget(ctx: ScenarioContext) -> None:
    """Let two nodes forget each other during a short partition; they must merge nonetheless."""
    cluster = ctx.cluster
    await cluster.start_cluster(2)
    await _restart_without_seeds(cluster, ["n0", "n1"])
    await ctx.faults.inject(Partition(island=("n0",), for_s=2 * DETECTION_S))
    await trio.sleep(DETECTION_S)
    await cluster.run_on_node("n0", lambda node: node.services.forgetter.forget(["n1"]))
    await cluster.run_on_node("n1", lambda node: node.services.forgetter.forget(["n0"]))
    await cluster.wait_converged(2, within_s=DETECTION_S + MERGE_TIMEOUT_S)


async def _restart_without_seeds(cluster: SimCluster, names: list[str]) -> None:
    for name in names:
        machine = cluster.machines[name]
        machine.config = replace(machine.config, join=())
        await cluster.stop(name)
        await cluster.start(name)
        await cluster.wait_converged(len(cluster.machines))


class _MergeRun:
    def __init__(self, ctx: ScenarioContext) -> None:
        self._cluster = cluster = ctx.cluster
        self._rng = rng = cluster.streams.get("partition-merge")
        count = rng.randint(2, ctx.nodes)
        self._trusted = [self._add_machine(is_trusted=True).name]
        for _ in range(count - 1):
            is_trusted = rng.random() < 0.7
            machine = self._add_machine(is_trusted=is_trusted)
            if is_trusted:
                self._trusted.append(machine.name)
        self._members = list(cluster.machines)
        near_count = rng.randint(1, count - 1)
        self._near, self._far = self._members[:near_count], self._members[near_count:]
        departures = get_args(Departure)
        # A smaller ring would keep the place of a machine that is off, and be degraded.
        self._departure: Departure = rng.choice(
            departures if len(self._trusted) >= 3 else departures[:-1]
        )
        self._gone = self._add_machine(is_trusted=self._departure != "revoke")
        self._contents: dict[str, bytes] = {}
        """What each name has to export in the end."""
        self._has_purged = False

    def _add_machine(self, *, is_trusted: bool) -> SimMachine:
        return self._cluster.add_machine(
            admitted=("peer", "scheduler") if is_trusted else ("peer",),
            swim=SwimConfig(dead_member_ttl_s=MEMBER_TTL_S),
        )

    async def start(self) -> None:
        cluster = self._cluster
        await cluster.start_all(cluster.machines)
        await cluster.wait_converged(len(cluster.machines))
        await expect_recovered(cluster)
        await _restart_without_seeds(cluster, self._members)
        await expect_recovered(cluster)
        cluster.oracle.is_linearizable = False

    async def remove_machine(self) -> None:
        """Let one machine go for good, and give its address to another cluster."""
        cluster, gone = self._cluster, self._gone.name
        match self._departure:
            case "leave":
                await cluster.run_on_node(gone, lambda node: node.drain(leave=True))
                await cluster.stop(gone)
            case "forget":
                await cluster.kill(gone, power_loss=True)
                await cluster.wait_converged(len(self._members))
                await cluster.run_on_node("n0", lambda node: node.services.forgetter.forget([gone]))
            case "revoke":
                await cluster.run_on_node("n0", lambda node: node.services.admin.revoke(gone))
                await cluster.kill(gone)
            case "switch off":
                await cluster.stop(gone)
        await cluster.wait_converged(len(self._members))
        await expect_recovered(cluster)

    async def split(self) -> None:
        cluster, rng = self._cluster, self._rng
        for cid in ("before", "replaced", "deleted"):
            await self._import("n0", cid)
            await cluster.export(self._far[-1], cid)
        # The others see these stop, and so do not count them as dead.
        stopped = [name for name in self._members if rng.random() < 0.25]
        for name in stopped:
            await cluster.stop(name)
        cuts = self._block(self._near, self._far), self._block(self._far, self._near)
        await trio.sleep(rng.choice((0.0, REAPING_S)))
        await cluster.start_all(stopped)
        await trio.sleep(DETECTION_S)
        for name in self._trusted:
            await self._import(name, f"early-{name}")
        await self._import("n0", "replaced")
        await cluster.delete("n0", "deleted")
        del self._contents["deleted"]
        await trio.sleep(SETTLE_S)
        if rng.random() < 0.25:
            await self._outlast_tombstones()
        for name in self._members:
            if rng.random() < 0.3:
                await self._restart(name)
        await trio.sleep(rng.choice((DETECTION_S, REAPING_S)))
        for name in self._trusted:
            await self._import(name, f"late-{name}")
        self._add_firewall()
        for cut in cuts:
            cluster.fabric.remove_impairment(cut)

    def _block(self, sources: list[str], targets: list[str]) -> Impairment:
        cut = Impairment(self._get_ips(sources), self._get_ips(targets), loss=1.0)
        self._cluster.fabric.add_impairment(cut)
        return cut

    def _add_firewall(self) -> None:
        """Maybe let only one side dial. The other side then needs a scheduler to be dialed."""
        directions = [None, (self._near, self._far)]
        if set(self._far) & set(self._trusted):
            directions.append((self._far, self._near))
        blocked = self._rng.choice(directions)
        if blocked is not None:
            sources, targets = map(self._get_ips, blocked)
            fabric = self._cluster.fabric
            fabric.add_impairment(Impairment(sources, targets, full_backlog=True))
            fabric.add_impairment(Impairment(sources, targets, loss=1.0, carrier="datagram"))

    def _get_ips(self, names: list[str]) -> frozenset[str]:
        return frozenset(self._cluster.machines[name].ip for name in names)

    async def _outlast_tombstones(self) -> None:
        """Switch all machines off until the tombstones are due, and then run them for a purge."""
        cluster = self._cluster
        for name in self._members:
            await cluster.kill(name)
            cluster.machines[name].wall_clock.ahead_s += 2 * TOMBSTONE_RETENTION_S
        await cluster.start_all(self._members)
        await trio.sleep(DETECTION_S + PURGE_DELAY_S + SETTLE_S)
        servers = [cluster.node(name).services.record_server for name in self._near]
        self._has_purged = any(server.acceptor.state.max_purged_version for server in servers)
        cluster.metrics["tombstone purged"] = int(self._has_purged)

    async def _restart(self, name: str) -> None:
        cluster = self._cluster
        await self._rng.choice((cluster.stop, partial(cluster.kill, power_loss=True)))(name)
        await trio.sleep(self._rng.uniform(0.0, 5.0))
        await cluster.start(name)

    async def _import(self, name: str, cid: str) -> None:
        content, is_known = self._rng.randbytes(FILE_BYTES), cid in self._contents
        await self._cluster.import_content(name, cid, 0, content=content, replace=is_known)
        self._contents[cid] = content

    async def check_merge(self) -> None:
        cluster = self._cluster
        has_merged = await cluster.expect_eventually(
            "the sides have merged", cluster.has_converged, MERGE_TIMEOUT_S
        )
        assert has_merged, "the sides stay apart"
        if self._has_purged:
            await trio.sleep(DETECTION_S)
            await self._settle_old_copies()
        await expect_recovered(cluster)
        await trio.sleep(SETTLE_S)
        for name in self._members:
            for cid, content in self._contents.items():
                result = await cluster.export(name, cid)
                versions = cluster.oracle.model.histories[cid, ""].collect_contents()
                if versions[result.digest] != content:
                    cluster.report_violation(f"{name} exports a replaced version of {cid!r}")
            with suppress(EntryNotFound):
                await cluster.export(name, "deleted")
                cluster.report_violation(f"{name} exports what was deleted")

    async def _settle_old_copies(self) -> None:
        """Follow the hint of `doctor` for the copies that are as old as the purged tombstone.

        Nobody can tell whether they were deleted, so only their holders have them until then.
        """
        cluster = self._cluster
        with suppress(EntryNotFound):
            await cluster.export("n0", "deleted")
            cluster.report_violation("a holder has brought back what was deleted")
        for name in self._far:
            failures = cluster.node(name).services.replayer.failures
            if derive_task_id("deleted", "") in failures:
                await cluster.delete(name, "deleted", local=True, force=True)
            cid = f"early-{name}"
            if derive_task_id(cid, "") in failures:
                await cluster.export(name, cid)
                await cluster.import_content(name, cid, 0, content=self._contents[cid])

    async def check_absence(self) -> None:
        """Check that the machine that has gone is not listed, and what its address still costs."""
        cluster, gone = self._cluster, self._gone
        await trio.sleep(MEMBER_TTL_S + SETTLE_S)
        authority = SimAuthority(cluster.streams.get("other cluster"))
        stranger = cluster.add_machine(authority=authority, join=(), listen=gone.config.listen)
        stranger.ip, stranger.is_temporary = gone.ip, True
        await cluster.start(stranger.name)
        dial_count = -cluster.fabric.dial_counts[gone.ip]
        await trio.sleep(60.0)
        dial_count += cluster.fabric.dial_counts[gone.ip]
        if dial_count > (MAX_DIALS_PER_MINUTE if self._departure == "switch off" else 0):
            cluster.report_violation(f"{dial_count} dials a minute after {self._departure!r}")
        for names in (self._members, [stranger.name]):
            for name in names:
                node = cluster.node(name)
                if sorted(member.name for member in node.services.status.list_members()) != names:
                    cluster.report_violation(f"{name} lists other members than {names}")
                for problem in node.services.membership.list_problems():
                    cluster.report_violation(f"{name} reports: {problem.message}")
        await cluster.kill(stranger.name)
