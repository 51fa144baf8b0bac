"""Pause, partition, wipe and kill record replicas."""

from contextlib import suppress

import trio

from gossipcache.dht.records.client import WRITE_HEDGE_DELAY_S
from gossipcache.dht.ring import Ring
from gossipcache.errors import Conflict, NotReady, QuorumLost, TimedOut
from gossipcache.model.ids import NodeId, derive_task_id
from gossipcache.requests import ImportRequest
from gossipcache.schedule.shortages import ANNOUNCEMENT_WAIT_S
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.invariants import final_checks
from sim.faults import (
    DatagramsBlocked,
    Kill,
    PartialPartition,
    Partition,
    Pause,
    PowerLoss,
    Restart,
)
from sim.harness.scenario import ScenarioContext, scenario

CID = "ledger.db"
FILE_BYTES = 12 * PIECE_BYTES + 1
SMALL_FILE_BYTES = 500
WRITE_QUORUM = 2
PARTITION_DURATION_S = 2.2
"""Long enough for a node to join, but too short for one to be declared dead."""
RESTORE_TIMEOUT_S = 10.0
"""Includes the time to detect the deaths and agree on a new ring."""
REPLICA_FALLBACK_DELAY_S = WRITE_HEDGE_DELAY_S
"""How long a writer waits for one replica before trying the next."""
LOSS_REPORT_TIMEOUT_S = 4 * ANNOUNCEMENT_WAIT_S
"""Two replicas in turn wait for up to two periods for a holder."""
CONFLICT_COUNT = 12
_CIDS = tuple(f"name-{number}" for number in range(200))


@scenario("replicas-die", nodes=7)
async def replicas_die(ctx: ScenarioContext) -> None:
    """Kill all three replicas of a task; the holder must restore the record elsewhere."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, replicas, (holder, child, *_) = await cluster.find_record_replicas("n0", CID)
    await cluster.import_content(holder, CID, FILE_BYTES)
    # Let the holder finish reconciling, so that only its announcement can reveal the loss.
    await trio.sleep(RESTORE_TIMEOUT_S)
    for replica in (owner, *replicas):
        await ctx.faults.inject(Kill(node=replica))
    task_id = derive_task_id(CID, "")
    await cluster.expect_eventually(
        "the record is restored",
        lambda: any(
            cluster.node(name).services.record_server.get_record(task_id)
            for name in cluster.running_names()
        ),
        within_s=RESTORE_TIMEOUT_S,
    )
    final_checks.check_no_duplicate_fetch(cluster, await cluster.export(child, CID), FILE_BYTES)


@scenario("asked-while-recovering", nodes=7)
async def stat_during_recovery(ctx: ScenarioContext) -> None:
    """Kill all replicas of an unused name; stat must report the lost quorum promptly."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, replicas, (reader, *_) = await cluster.find_record_replicas("n0", CID)
    for replica in (owner, *replicas):
        await ctx.faults.inject(Kill(node=replica))
    started = cluster.clock.now
    try:
        await cluster.stat(reader, CID)
        cluster.report_violation("stat found a task that was never imported")
    except QuorumLost:
        cluster.metrics["stat while recovering s"] = round(cluster.clock.now - started, 3)
    except TimedOut as error:
        cluster.report_violation(f"stat timed out: {error.message}")


@scenario("import-cut-off")
async def import_during_partition(ctx: ScenarioContext) -> None:
    """Isolate the owner and the importer; the import must wait for a write quorum."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, replicas, (importer, *_) = await cluster.find_record_replicas("n0", CID)
    await ctx.faults.inject(Partition(island=(owner, importer), for_s=2.0))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_monitor_unpublished_tasks_hidden, cluster, importer)
        result = await cluster.import_content(importer, CID, FILE_BYTES)
        nursery.cancel_scope.cancel()
    if result.record_copies < WRITE_QUORUM:
        cluster.report_violation(
            f"an import was acknowledged by only {result.record_copies} record replica"
        )
    await trio.sleep(5.0)
    await cluster.export(replicas[-1], CID)


async def _monitor_unpublished_tasks_hidden(cluster: SimCluster, name: str) -> None:
    """Check continuously that a node lists no task whose record is unpublished."""
    node = cluster.node(name)
    while True:
        for task in node.services.store_lister.list_tasks():
            references = node.services.store.catalog.get_references(
                derive_task_id(task.name, task.tag)
            )
            if all(item.state == "unpublished" for item in references):
                cluster.report_violation(f"{name} lists a task whose record is not published yet")
                return
        await trio.sleep(0.0005)


@scenario("old-view")
async def stat_redirected_from_stale_ring(ctx: ScenarioContext) -> None:
    """Stat from a node with a stale ring; it must be redirected to the new replicas."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    joining = [cluster.add_machine().name for _ in range(3)]
    ids = {name: machine.identity.node_id for name, machine in cluster.machines.items()}
    before, after = Ring(ids[name] for name in cluster.running_names()), Ring(ids.values())
    cid = next(
        cid
        for cid in (f"table-{number}" for number in range(5000))
        if not {*_get_replicas(before, cid)} & {*_get_replicas(after, cid)}
    )
    reader = next(n for n in cluster.running_names() if ids[n] not in _get_replicas(before, cid))
    await cluster.import_content("n0", cid, SMALL_FILE_BYTES)
    await ctx.faults.inject(DatagramsBlocked(node=reader, for_s=20.0))
    for name in joining:
        await cluster.start(name)
    old = [cluster.name_of(node.hex()) for node in _get_replicas(before, cid)]
    await cluster.expect_eventually(
        "the new replicas took over",
        lambda: all(_get_record_payload(cluster, name, cid) is None for name in old),
        within_s=20.0,
    )
    if len(cluster.node(reader).services.status.describe_ring(None).schedulers) == len(ids):
        return  # The reader learned of the new ring anyway.
    started = cluster.clock.now
    await cluster.stat(reader, cid)
    elapsed_s = cluster.clock.now - started
    cluster.metrics["stat with stale ring s"] = round(elapsed_s, 3)
    if elapsed_s > 0.5:
        cluster.report_violation(f"stat with a stale ring took {elapsed_s:.1f} s")


@scenario("replica-away")
async def replica_paused_during_delete(ctx: ScenarioContext) -> None:
    """Pause a replica during a deletion; it must catch up as soon as it resumes."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    _, replicas, (importer, *_) = await cluster.find_record_replicas("n0", CID)
    await cluster.import_content(importer, CID, FILE_BYTES)
    injected_at = await ctx.faults.inject(Pause(node=replicas[-1], for_s=2.0))
    await cluster.delete(importer, CID)
    await trio.sleep_until(injected_at + 2.0)
    await cluster.expect_eventually(
        "all replicas have the tombstone", lambda: _replicas_agree(cluster, CID), within_s=2.5
    )


@scenario("differing-views", nodes=7)
async def read_with_outdated_ring(ctx: ScenarioContext) -> None:
    """Read every record from a peer whose ring is missing two joins and two deaths."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    reader, dying = cluster.add_machine(roles=frozenset({"peer"})).name, ["n1", "n2"]
    await cluster.start(reader)
    await cluster.wait_converged(ctx.nodes + 1)
    cids = [f"shard-{number}" for number in range(24)]
    for cid in cids:
        await cluster.import_content("n3", cid, SMALL_FILE_BYTES)
    new_nodes = [cluster.add_machine().name for _ in range(2)]
    injected_at = await ctx.faults.inject(Partition(island=(reader,), for_s=PARTITION_DURATION_S))
    for name in new_nodes:
        await cluster.start(name)
    others = [name for name in cluster.running_names() if name != reader]
    await cluster.expect_eventually(
        "the new schedulers are on the ring",
        lambda: all(
            len(cluster.node(n).services.status.describe_ring(None).schedulers) == ctx.nodes + 2
            for n in others
        ),
        within_s=PARTITION_DURATION_S,
    )
    await trio.sleep_until(injected_at + PARTITION_DURATION_S)
    for name in dying:
        await ctx.faults.inject(Kill(node=name))
    ids = {cluster.node(name).node_id for name in new_nodes}
    cluster.metrics["unseen"] = len(
        ids - set(cluster.node(reader).services.membership.ring().members)
    )
    for cid in cids:
        await _check_record_readable(cluster, reader, cid)


async def _check_record_readable(cluster: SimCluster, reader: str, cid: str) -> None:
    started = cluster.clock.now
    try:
        read = await cluster.run_on_node(
            reader, lambda node: node.services.records.read(derive_task_id(cid, ""), timeout_s=5.0)
        )
        found = read.record
    except TimedOut:
        found = None
    if found is None or found.manifest is None:
        cluster.report_violation(f"{reader} cannot read the record of {cid!r}")
    elapsed_s = round(cluster.clock.now - started, 3)
    cluster.metrics["slowest s"] = max(elapsed_s, cluster.metrics.get("slowest s", 0))


@scenario("wiped-replica", nodes=6)
async def wiped_replica(ctx: ScenarioContext) -> None:
    """Wipe a replica while the holder is dead; the other replicas must restore its records."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    cids = [f"shard-{number}" for number in range(16)]
    for cid in cids:
        await cluster.import_content("n0", cid, SMALL_FILE_BYTES)
    for cid in cids[::2]:
        await cluster.delete("n0", cid)
    for name in ("n0", "n1"):
        await ctx.faults.inject(Kill(node=name))
    await cluster.wait_converged(ctx.nodes - 2)
    await ctx.faults.inject(Restart(node="n1", wiped=True))
    await cluster.forget_stopped_machines()
    await cluster.expect_eventually(
        "all replicas agree",
        lambda: all(_replicas_agree(cluster, cid) for cid in cids),
        within_s=30.0,
    )


@scenario("loss-of-missed-record", nodes=3)
async def loss_of_missed_record(ctx: ScenarioContext) -> None:
    """Kill a holder before a replica has got its records; that replica must still report them."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    await ctx.faults.inject(Kill(node="n1"))
    cids = _CIDS[:16]
    for cid in cids:
        await cluster.import_content("n2", cid, SMALL_FILE_BYTES)
    await ctx.faults.inject(Kill(node="n2"))
    await ctx.faults.inject(Restart(node="n1"))
    await cluster.wait_converged(2)
    await trio.sleep(LOSS_REPORT_TIMEOUT_S)
    overview = await cluster.run_on_node("n0", lambda node: node.services.status_poller.collect())
    if overview.entries_without_copy != len(cids):
        reported = f"{overview.entries_without_copy} of {len(cids)}"
        cluster.report_violation(f"{reported} names without a copy are reported")


@scenario("replicas-power-loss")
async def replicas_power_loss(ctx: ScenarioContext) -> None:
    """Cut power to all replicas right after an import; the record must be durable."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, _, (holder, *_) = await cluster.find_record_replicas("n0", CID)
    imported = await cluster.import_content(holder, CID, FILE_BYTES)
    await ctx.faults.inject(Kill(node=holder))  # Otherwise it would restore the record.
    replicas = cluster.running_names()
    for name in replicas:
        await ctx.faults.inject(PowerLoss(node=name))
    async with trio.open_nursery() as nursery:
        for name in replicas:
            nursery.start_soon(ctx.faults.inject, Restart(node=name))
    await cluster.wait_converged(len(replicas))
    await cluster.expect_eventually(
        "all acknowledged record replicas are recovered",
        lambda: (
            sum(_get_record_payload(cluster, name, CID) is not None for name in replicas)
            >= imported.record_copies
        ),
        within_s=5.0,
    )
    await ctx.faults.inject(Restart(node=holder))
    await cluster.wait_converged(ctx.nodes)
    await cluster.export(owner, CID)


@scenario("rival-imports")
async def conflicting_imports(ctx: ScenarioContext) -> None:
    """Import different content under one name through different replicas; at most one wins."""
    cluster = ctx.cluster
    await cluster.start_cluster(ctx.nodes)
    owner, cut_off, near, *_ = cluster.machines
    cids = [cid for cid in _CIDS if (await cluster.find_record_replicas(owner, cid))[0] == owner][
        :CONFLICT_COUNT
    ]
    await ctx.faults.inject(PartialPartition(one=cut_off, other=owner, for_s=20.0))
    rng = cluster.streams.get("scenario")
    async with trio.open_nursery() as nursery:
        for cid in cids:
            nursery.start_soon(_race_imports, cluster, cid, cut_off, near, rng.random())
    await trio.sleep(20.0)  # Let imports with an unknown outcome resolve.
    for cid in cids:
        for name in (cut_off, near):
            if cluster.find_blob(name, cid) is not None:
                cluster.oracle.begin_import((cid, ""), _content_for(name, cid))


def _content_for(name: str, cid: str) -> bytes:
    return f"{cid} by {name}".encode()


async def _race_imports(
    cluster: SimCluster, cid: str, cut_off: str, near: str, jitter: float
) -> None:
    """Race two imports of `cid` through different replicas.

    `cut_off` cannot reach the owner and falls back to the second replica. The write from `near` is
    timed to reach the owner at about the same moment.
    """
    done: list[str] = []

    async def import_after(name: str, delay_s: float) -> None:
        await trio.sleep(delay_s)
        path = cluster.machines[name].write_user_file(f"{cid}.rival", _content_for(name, cid))
        with suppress(Conflict, NotReady, TimedOut):
            await cluster.run_on_node(
                name, lambda node: node.import_file(ImportRequest(path=path, cid=cid))
            )
            done.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(import_after, cut_off, 0.0)
        nursery.start_soon(import_after, near, REPLICA_FALLBACK_DELAY_S - 0.03 + 0.05 * jitter)
    if len(done) > 1:
        cluster.report_violation(f"conflicting imports both succeeded on {done}")


def _get_replicas(ring: Ring, cid: str) -> tuple[NodeId, ...]:
    return ring.replicas(derive_task_id(cid, ""), 3)


def _get_record_payload(cluster: SimCluster, name: str, cid: str) -> bytes | None:
    """Return the payload of a node's tombstone or manifest, or None if it has no record."""
    stored = cluster.node(name).services.record_server.get_record(derive_task_id(cid, ""))
    if stored is None:
        return None
    signed = stored.tombstone.signed if stored.tombstone is not None else None
    if signed is None and stored.manifest is not None:
        signed = stored.manifest.signed
    return b"" if signed is None else signed.payload


def _replicas_agree(cluster: SimCluster, cid: str) -> bool:
    """Return whether all replicas of a task hold the same record."""
    ring = cluster.node(cluster.running_names()[-1]).services.membership.ring()
    names = [cluster.name_of(node.hex()) for node in _get_replicas(ring, cid)]
    stored = [_get_record_payload(cluster, name, cid) for name in names]
    return None not in stored and len(set(stored)) == 1
