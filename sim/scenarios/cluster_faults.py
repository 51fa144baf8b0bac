"""Subject a small cluster to one random fault, and check the invariants of the record layer.

The invariants are listed in `docs/explanation/membership-and-records.md`. A run is short, so that
thousands of seeds can cover the combinations of size, fault, timing and operator action.
"""

from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from gossipcache.auth.invites import WANTED_SCHEDULERS
from gossipcache.dht.records.client import ManifestWrite
from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.errors import EntryNotFound, GossipcacheError
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import sign_manifest
from gossipcache.protocol.policy import WriteGrant
from sim.cluster.client import SimNode
from sim.harness.scenario import ScenarioContext, scenario
from sim.network.impairment import Impairment
from sim.scenarios.helpers.partitions import (
    FILE_BYTES,
    check_recovered,
    check_writes_survive,
    expect_recovered,
    write_on_side,
)

DETECTION_TIMEOUT_S = 60.0
SETTLE_S = 6.0


@scenario("cluster-faults", nodes=5, light=True)
async def cluster_faults(ctx: ScenarioContext) -> None:
    """Split the cluster, kill schedulers or steal one; no write may be lost or unauthorized."""
    run = _FaultRun(ctx)
    await run.start()
    await run.rng.choice((run.split, run.split, run.crash, run.crash, run.steal))()
    await run.check()


class _FaultRun:
    def __init__(self, ctx: ScenarioContext) -> None:
        self._cluster = cluster = ctx.cluster
        self.rng = cluster.streams.get("cluster-faults")
        count = self.rng.choice((2, 2, 3, 3, min(ctx.nodes, WANTED_SCHEDULERS)))
        self._trusted = [cluster.add_machine().name for _ in range(count)]
        self._peer = cluster.add_machine(admitted=("peer",), prefixes=["jobs/"]).name
        self._writes: list[dict[str, list[str]]] = []
        self._may_change_epoch = False

    async def start(self) -> None:
        cluster = self._cluster
        await cluster.start_all(cluster.machines)
        await cluster.wait_converged(len(cluster.machines))
        await self._wait_until_alone(self._trusted)
        await expect_recovered(cluster)
        cluster.oracle.is_linearizable = False
        self._base = await cluster.import_content("n0", "counter", FILE_BYTES)
        for cid in ("model", "deleted"):
            await cluster.import_content(self.rng.choice(self._trusted), cid, FILE_BYTES)
            await cluster.export(self._peer, cid)
        await cluster.delete("n0", "deleted")

    # Faults

    async def split(self) -> None:
        """Partition the cluster, and maybe let each side forget the other."""
        cluster, rng = self._cluster, self.rng
        island = rng.sample(self._trusted, rng.randint(1, len(self._trusted) // 2))
        sides = island, [name for name in self._trusted if name not in island]
        near_peer = rng.choice(sides)
        cut_off = [*island, self._peer] if near_peer is island else island
        one = frozenset(cluster.machines[name].ip for name in cut_off)
        two = frozenset(machine.ip for machine in cluster.machines.values()) - one
        cuts = Impairment(one, two, loss=1.0), Impairment(two, one, loss=1.0)
        for cut in cuts:
            cluster.fabric.add_impairment(cut)
        for side in sides:
            await self._wait_until_alone(side)
        for side, other in (sides, sides[::-1]):
            if rng.random() < 0.3:
                await self._forget(side, other)
        for side in sides:
            await self._write(side, has_peer=side is near_peer)
        if not self._may_change_epoch and all("counter" in item for item in self._writes):
            cluster.report_violation("a conditional write succeeded on both sides")
        if rng.random() < 0.5:
            name = rng.choice(self._trusted)
            await cluster.kill(name, power_loss=True)
            await cluster.start(name)
        await trio.sleep(rng.uniform(0.0, 5.0))
        for cut in cuts:
            cluster.fabric.remove_impairment(cut)

    async def crash(self) -> None:
        """Kill some or all schedulers, and then forget them or restart them in any order."""
        cluster, rng = self._cluster, self.rng
        dead = rng.sample(self._trusted, rng.randint(1, len(self._trusted)))
        survivors = [name for name in self._trusted if name not in dead]
        if not survivors:
            survivors.append(await self._add_volunteer())
        for name in dead:
            await cluster.kill(name, power_loss=True)
        await self._wait_until_alone(survivors)
        await self._write(survivors, has_peer=True)
        if rng.random() < 0.5:
            await self._forget(survivors, dead)
            self._trusted = survivors
            return
        for name in dead:
            await trio.sleep(rng.uniform(0.0, 3.0))
            await cluster.start(name)

    async def steal(self) -> None:
        """Let a thief abuse a scheduler, and then recover the cluster on any other member."""
        cluster, rng = self._cluster, self.rng
        thief = self._trusted.pop(rng.randrange(len(self._trusted)))
        await self._write(self._trusted, has_peer=True)
        members = [*self._trusted, self._peer]
        victims = rng.sample(members, rng.randint(0, len(members)))
        peer_invite = cluster.node(self._peer).services.membership.me.invite
        changes = {
            "revoked_nodes": [cluster.machines[name].identity.node_id for name in victims],
            "grants": [WriteGrant(peer_invite, "forbidden")],
        }
        await cluster.run_on_node(thief, lambda n: n.services.policy.amend_policy(**changes))
        await trio.sleep(rng.uniform(0.0, 8.0))
        is_ring_stolen = set(victims) >= set(self._trusted)
        self._trusted = rng.sample(members, rng.randint(1, len(members)))
        if is_ring_stolen:
            self._trusted = (
                members  # A read-only member could not restore the records of its files.
            )
        first, *others = self._trusted
        await cluster.run_on_node(
            first,
            lambda node: node.services.recovery.recover(
                cluster.authority.root_key.seed,
                trusted=others,
                without=[thief],
                readmit_revoked=True,
            ),
        )
        self._may_change_epoch = True
        await trio.sleep(SETTLE_S)
        for name in members:
            trust = cluster.node(name).services.policy.trust
            if trust.is_admitted(cluster.machines[thief].identity.node_id):
                cluster.report_violation(f"{name} still admits the thief")
            if trust.policy is None or trust.policy.grants:
                cluster.report_violation(f"{name} still has the thief's policy")
        await cluster.kill(thief)
        if self._peer not in self._trusted:
            await cluster.run_on_node(self._peer, _write_forbidden_names)

    # Steps

    async def _add_volunteer(self) -> str:
        machine = self._cluster.add_machine()
        machine.credentials = machine.credentials._replace(is_volunteer=True, is_standby=True)
        await self._cluster.start(machine.name)
        await self._cluster.wait_converged(len(self._cluster.machines))
        await trio.sleep(self.rng.uniform(1.0, 3.0))
        self._trusted.append(machine.name)
        return machine.name

    async def _wait_until_alone(self, side: list[str]) -> None:
        expected = sorted(self._cluster.machines[name].identity.node_id for name in side)
        views = [self._cluster.node(name).services.membership for name in side]
        await self._cluster.expect_eventually(
            f"{side} are the schedulers that they see",
            lambda: all(
                view.schedulers() == sorted(view.ring().members) == expected for view in views
            ),
            DETECTION_TIMEOUT_S,
        )

    async def _forget(self, side: list[str], others: list[str]) -> None:
        self._may_change_epoch = True
        await self._cluster.run_on_node(
            side[0], lambda node: node.services.forgetter.forget(others)
        )

    async def _write(self, side: list[str], *, has_peer: bool) -> None:
        cluster = self._cluster
        self._writes.append(await write_on_side(cluster, self.rng, side, self._base))
        await cluster.export(side[-1], "model")
        if not has_peer:
            return
        result = await cluster.import_content(self._peer, "jobs/result", FILE_BYTES)
        self._writes[-1]["jobs/result"] = [result.digest]
        await cluster.run_on_node(self._peer, _write_forbidden_names)
        catalog = cluster.node(self._peer).services.store.catalog
        confirmed = catalog.get_references(derive_task_id("model", ""))[0]
        # A provisional write supersedes nothing until it is stored, so it takes a second read.
        await cluster.export(self._peer, "model")
        exported = await cluster.export(self._peer, "model")
        if exported.warnings and confirmed.is_current:
            kept = catalog.find_reference(confirmed.task_id, confirmed.blob_id)
            is_provisional = any(
                r.is_provisional for r in catalog.get_references(confirmed.task_id)
            )
            if is_provisional and not (kept and kept.is_current):
                cluster.report_violation("a provisional write superseded a confirmed version")

    async def check(self) -> None:
        cluster, machine = self._cluster, self._trusted[0]
        await cluster.wait_converged(len(cluster.running_names()))
        await expect_recovered(cluster)
        await trio.sleep(SETTLE_S)
        await expect_recovered(cluster)
        check_recovered(cluster, cluster.running_names(), may_change_epoch=self._may_change_epoch)
        await check_writes_survive(cluster, machine, self._writes)
        for cid in ("forbidden", *(() if self._may_change_epoch else ("deleted",))):
            with suppress(EntryNotFound):
                await cluster.stat(machine, cid)
                cluster.report_violation(f"{cid!r} exists")
        await cluster.delete(machine, "jobs/result")


async def _write_forbidden_names(node: SimNode) -> None:
    """Publish, replay and offer a name outside this peer's prefix, bypassing its own checks."""
    services, task_id = node.services, derive_task_id("forbidden", "")
    own = services.store.catalog.get_references(derive_task_id("jobs/result", ""))[0].signed
    generation = services.records.next_version()
    manifest = replace(own.manifest, cid="forbidden", task_id=task_id, generation=generation)
    signed = sign_manifest(manifest, services.identity)
    for send in (
        partial(services.records.publish, [ManifestWrite(signed, lambda *_: signed)], 2.0),
        partial(services.records.replay, signed, 2.0),
    ):
        with suppress(GossipcacheError):
            await send()
    offered = TaskRecord(signed, None, generation, ())
    assert not await services.records.offer({task_id: offered}), "a scheduler took the offer"
