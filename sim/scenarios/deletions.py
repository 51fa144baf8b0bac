"""Delete tasks while their holders are offline, partitioned, wiped or rolled back."""

import hashlib
import random
from contextlib import suppress
from dataclasses import dataclass

import trio

from gossipcache.dht.records.reads import Degraded
from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.node.references.reconciler import SUPERSEDED_IDLE_TTL_S
from sim.cluster.cluster import SimCluster
from sim.cluster.invariants.final_checks import SETTLE_TIMEOUT_S
from sim.cluster.machine import NodeKilled
from sim.faults import AnyFault, Kill, OldSnapshot, Partition, Pause, Restart
from sim.harness.scenario import ScenarioContext, scenario

FILE_BYTES = 2000
FAILURE_MODES = ("spared", "partitioned", "paused", "offline", "wiped", "wiped", "rolled back")
CHECK_INTERVAL_S = 0.3
STORM_DURATION_S = 11.0
"""Length of the period in which faults are injected."""
DELETE_TIMEOUT_S = 5.0
PROPAGATION_TIMEOUT_S = 8.0
"""Time allowed after convergence for a deletion to reach a node that was offline."""


@dataclass
class _DeleteStormState:
    """The random choices and expected outcome of one run."""

    ctx: ScenarioContext
    rng: random.Random
    cid: str
    content: bytes
    healthy: list[str]
    """Nodes that suffer no faults. They perform the deletions, so they retain the tombstones."""
    faulty: list[str]
    deleted_counter: int = 0
    """The counter of the latest write whose deletion was acknowledged."""
    confirmed_counter: int = 0
    """The same, but only for deletions with a quorum. The others take effect when replayed."""
    is_deleted: bool = False
    """Whether the task was deleted and no import has been attempted since."""
    is_reimported: bool = False
    """Whether the task was imported on a healthy node after the last deletion."""

    @property
    def cluster(self) -> SimCluster:
        return self.ctx.cluster

    @property
    def task_id(self) -> TaskId:
        return derive_task_id(self.cid, "")

    def has_pending_reference(self) -> bool:
        nodes = map(self.cluster.node, self.cluster.serving_names())
        catalogs = [node.services.store.catalog for node in nodes]
        return any(
            item.is_pending for catalog in catalogs for item in catalog.get_references(self.task_id)
        )

    def has_restored_old_version(self) -> bool:
        """Return whether a rolled back node keeps a deleted generation as a superseded version."""
        for fault in self.ctx.faults.recorded_schedule():
            if not isinstance(fault, OldSnapshot):
                continue
            catalog = self.cluster.node(fault.node).services.store.catalog
            for item in catalog.get_references(self.task_id):
                if item.state == "superseded" and item.signed.dot.counter <= self.deleted_counter:
                    return True
        return False

    def has_rolled_back_node(self) -> bool:
        """Return whether any node has been rolled back to an old disk snapshot.

        Such a node has no record of the deletion. If the other replicas fail too, the task may
        reappear for a few seconds (see docs/reference/failures.md).
        """
        now = self.cluster.clock.now
        return any(
            isinstance(fault, OldSnapshot) and now >= fault.at_s + fault.after_s
            for fault in self.ctx.faults.recorded_schedule()
        )


@scenario("delete-storm", limit_s=300.0 + 2 * SUPERSEDED_IDLE_TTL_S)
async def delete_storm(ctx: ScenarioContext) -> None:
    """Delete a task while nodes are partitioned, wiped or rolled back; it must stay deleted."""
    cluster = ctx.cluster
    rng = cluster.streams.get("scenario")
    await cluster.start_cluster(ctx.nodes)
    storm = await _plan_storm(ctx, rng)
    names = [*storm.healthy, *storm.faulty]
    if storm.cid == "report":  # The deletion must remove the previous version too.
        await cluster.import_content(names[-1], storm.cid, FILE_BYTES, copies=2)
    await _import_next_generation(storm, rng.choice(names))
    for holder in names:
        if rng.random() < 0.5:
            await cluster.export(holder, storm.cid)
    inject_faults = rng.choice(
        (
            _fail_independently,
            _fail_independently,
            _wipe_or_roll_back,
            _wipe_or_roll_back,
            _isolate_pair,
        )
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(inject_faults, storm)
        probing = trio.CancelScope()
        nursery.start_soon(_check_stays_deleted, storm, probing)
        await _delete_and_reimport(storm)
        await trio.sleep_until(_storm_start_time(cluster) + STORM_DURATION_S)
        probing.cancel()
    await cluster.wait_converged(ctx.nodes)
    await trio.sleep(PROPAGATION_TIMEOUT_S)
    # An old snapshot may have a pending reference, whose deadline starts again with the node.
    await cluster.expect_eventually(
        "no reference is pending", lambda: not storm.has_pending_reference(), SETTLE_TIMEOUT_S, 1.0
    )
    # If all replicas forgot a deletion before the name was imported again, a restored disk's old
    # version looks replaced instead of deleted.
    await cluster.expect_eventually(
        "restored versions are removed",
        lambda: not storm.has_restored_old_version(),
        2 * SUPERSEDED_IDLE_TTL_S,
        1.0,
    )
    for name in names:
        await _check_final_state(storm, name)
    cluster.metrics["dead generation"] = storm.deleted_counter
    cluster.metrics["healthy nodes"] = len(storm.healthy)


async def _plan_storm(ctx: ScenarioContext, rng: random.Random) -> _DeleteStormState:
    """Choose the task and the faulty nodes.

    Half of the runs use a content-addressed task. Independently, half target only the replicas.
    """
    content = rng.randbytes(FILE_BYTES)
    cid = rng.choice(("report", f"sha256:{hashlib.sha256(content).hexdigest()}"))
    names = sorted(ctx.cluster.machines)
    owner, replicas, _ = await ctx.cluster.find_record_replicas(names[0], cid)
    rng.shuffle(names)
    faulty = rng.choice(([owner, *replicas], names[2:]))
    healthy = [name for name in names if name not in faulty]
    return _DeleteStormState(ctx, rng, cid, content, healthy, faulty)


def _storm_start_time(cluster: SimCluster) -> float:
    return cluster.metrics.setdefault("storm start s", round(cluster.clock.now, 3))


async def _import_next_generation(storm: _DeleteStormState, name: str) -> None:
    """Import the next generation of the task, always with the same content."""
    storm.is_deleted = False
    with suppress(NodeKilled):
        await storm.cluster.import_content(
            name, storm.cid, FILE_BYTES, content=storm.content, replace=True
        )
        storm.is_reimported = name in storm.healthy


async def _delete_and_reimport(storm: _DeleteStormState) -> None:
    """Delete the task once or twice from healthy nodes, sometimes importing it again."""
    rng, cluster = storm.rng, storm.cluster
    await trio.sleep(rng.uniform(0.0, 3.0))
    for _ in range(rng.choice((1, 1, 2))):
        name = rng.choice(storm.healthy)
        storm.is_reimported = False
        try:
            result = await cluster.delete(name, storm.cid, timeout_s=DELETE_TIMEOUT_S)
        except GossipcacheError:
            continue  # The deletion was not acknowledged, so it guarantees nothing.
        catalog = cluster.node(name).services.store.catalog
        deletion = catalog.find_deletion(storm.task_id)
        assert deletion is not None
        storm.deleted_counter = deletion.tombstone.manifest.dot.counter
        if result.record_copies:
            storm.confirmed_counter = storm.deleted_counter
        storm.is_deleted = True
        await trio.sleep(rng.uniform(0.0, 4.0))
        if rng.random() < 0.4 and not storm.has_rolled_back_node():
            with suppress(GossipcacheError):
                await _import_next_generation(storm, rng.choice(storm.healthy))


async def _fail_independently(storm: _DeleteStormState) -> None:
    async with trio.open_nursery() as nursery:
        for name in storm.faulty:
            nursery.start_soon(_fail_node, storm, name)


async def _wipe_or_roll_back(storm: _DeleteStormState) -> None:
    """Wipe or roll back the disks of all faulty nodes at the same instant."""
    rng, inject = storm.rng, storm.ctx.faults.inject
    fail_after_s = rng.uniform(1.0, 6.0)
    async with trio.open_nursery() as nursery:
        for name in storm.faulty:
            if rng.random() < 0.4:
                nursery.start_soon(inject, OldSnapshot(node=name, after_s=fail_after_s))
            else:
                nursery.start_soon(
                    _wipe_node, storm, name, fail_after_s, rng.choice((0.1, 0.5, 3.0))
                )


async def _isolate_pair(storm: _DeleteStormState) -> None:
    """Partition or pause two faulty nodes together, so that their state becomes stale."""
    rng, inject = storm.rng, storm.ctx.faults.inject
    pair, duration_s = storm.faulty[:2], rng.uniform(0.5, 9.0)
    if rng.random() < 0.5:
        await inject(Partition(island=tuple(pair), for_s=duration_s))
        return
    for name in pair:
        await inject(Pause(node=name, for_s=duration_s))


async def _wipe_node(
    storm: _DeleteStormState, name: str, fail_after_s: float, duration_s: float
) -> None:
    await trio.sleep_until(_storm_start_time(storm.cluster) + fail_after_s)
    await storm.ctx.faults.inject(Kill(node=name))
    await trio.sleep(duration_s)
    await storm.ctx.faults.inject(Restart(node=name, wiped=True))


async def _fail_node(storm: _DeleteStormState, name: str) -> None:
    """Inject at most one randomly chosen failure into a node."""
    rng, inject = storm.rng, storm.ctx.faults.inject
    kind = rng.choice(FAILURE_MODES)
    delay_s, duration_s = rng.uniform(0.0, 4.0), rng.uniform(1.0, 8.0)
    await trio.sleep_until(_storm_start_time(storm.cluster) + delay_s)
    fault: AnyFault
    if kind == "partitioned":
        fault = Partition(island=(name,), for_s=duration_s)
    elif kind == "paused":
        fault = Pause(node=name, for_s=duration_s)
    elif kind == "rolled back":
        fault = OldSnapshot(node=name, after_s=duration_s)
    elif kind in ("offline", "wiped"):
        await inject(Kill(node=name))
        await trio.sleep(duration_s)
        fault = Restart(node=name, wiped=kind == "wiped")
    else:
        return
    await inject(fault)


async def _check_stays_deleted(storm: _DeleteStormState, scope: trio.CancelScope) -> None:
    """Check repeatedly that healthy nodes cannot find a deleted generation."""
    with scope:
        while True:
            await trio.sleep(CHECK_INTERVAL_S)
            await _check_not_found(storm, storm.rng.choice(storm.healthy))


async def _check_not_found(storm: _DeleteStormState, name: str) -> None:
    dead = storm.confirmed_counter
    if not dead or storm.has_rolled_back_node():
        return
    with suppress(GossipcacheError, NodeKilled):
        read = await storm.cluster.run_on_node(
            name, lambda node: node.services.records.read(storm.task_id, timeout_s=0.5)
        )
        found = read.record
        if isinstance(read, Degraded):
            # This may be a cached record. The resolver adds the deletions that its node knows.
            found = storm.cluster.node(name).services.replayer.merge_local(storm.task_id, found)
        head = None if found is None else found.manifest
        if head is not None and head.dot.counter <= dead:
            storm.cluster.report_violation(
                f"{name} found generation {head.dot.counter} after {dead} was deleted"
            )


async def _check_final_state(storm: _DeleteStormState, name: str) -> None:
    """Check that a node neither stores nor finds a deleted generation after recovery."""
    cluster = storm.cluster
    for stored in cluster.node(name).services.store.catalog.get_references(storm.task_id):
        if stored.signed.dot.counter <= storm.deleted_counter:
            cluster.report_violation(f"{name} still holds generation {stored.signed.dot.counter}")
    try:
        await cluster.stat(name, storm.cid)
    except (EntryNotFound, NodeUnreachable) as error:
        if storm.is_reimported:
            cluster.report_violation(
                f"{name} cannot find the task imported after the deletion: {error.message}"
            )
        return
    record = cluster.node(name).services.record_server.get_record(storm.task_id)
    generation = None if record is None else record.last_manifest.dot.counter
    if generation is not None and generation <= storm.deleted_counter:
        cluster.report_violation(f"{name} still finds deleted generation {generation}")
    elif storm.is_deleted:
        cluster.report_violation(f"{name} still finds the deleted task")
