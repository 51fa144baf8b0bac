"""Safety invariants that are checked while a scenario runs.

The monitor inspects node state on every membership change and at a fixed interval. Disk writes and
served bytes are checked by `oracle`.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

import trio

from gossipcache.dht.membership.broadcast import ACCUSATION_BYTES, retransmit_limit
from gossipcache.dht.membership.member import Member
from gossipcache.dht.membership.suspicion import DEATH_QUORUM
from gossipcache.model.ids import BlobId, TaskId, derive_task_id
from gossipcache.transfer.store.rows import Reference
from sim.cluster.client import SimNode
from sim.cluster.cluster import PORT, SimCluster
from sim.cluster.invariants.final_checks import check_references, list_orphan_files
from sim.cluster.machine import NodeInstance

CHECK_INTERVAL_S = 0.1
LARGE_CLUSTER_CHECK_INTERVAL_S = 1.0
SAMPLE_TASK_IDS = tuple(derive_task_id(f"sample {number}", "") for number in range(64))
"""Task IDs used to compare replica placement between nodes."""
MAX_STREAMS_BASE, MAX_STREAMS_PER_MACHINE = 128, 16
"""A node may hold a fixed number of streams, plus a few more for each machine in the cluster."""
MAX_QUEUED_DATAGRAMS = 512
_STATE_PRECEDENCE = {"alive": 0, "suspect": 1, "dead": 2, "left": 3}
"""Within one incarnation, a member's state may only advance in this order."""
GOSSIP_RATE_WINDOW_S = 10.0
MAX_GOSSIP_BYTES_PER_S = 40_000
"""Per-node limit. An idle node sends hundreds of bytes per second, a joining node thousands."""


@dataclass(eq=False)
class _MonitoredNode:
    """The monitor's observations of one node process."""

    instance: NodeInstance
    copies: dict[tuple[TaskId, BlobId], Reference] = field(default_factory=dict)
    """The references to complete blobs, as of the last check."""
    gossip_bytes: int = 0
    gossip_since: float = 0.0
    reported: set[str] = field(default_factory=set)


async def monitor_invariants(cluster: SimCluster) -> None:
    """Check safety invariants until cancelled.

    Membership state is monotonic, incarnations originate from their member, deleted tasks stay
    deleted, imports and wanted copies are never dropped, a store is consistent after every start,
    and resource usage stays bounded.
    """
    nodes: dict[NodeInstance, _MonitoredNode] = {}
    stop_times: list[float] = []
    interval_s = LARGE_CLUSTER_CHECK_INTERVAL_S if cluster.members_only else CHECK_INTERVAL_S
    async with trio.open_nursery() as nursery:

        def on_start(instance: NodeInstance) -> None:
            nodes[instance] = _MonitoredNode(instance, gossip_since=cluster.clock.now)
            nursery.start_soon(_monitor_membership_view, cluster, instance)
            if not cluster.members_only:
                check_references(cluster, instance.process.name)
                nursery.start_soon(_check_inherited_files, cluster, instance)

        cluster.on_start = on_start
        while True:
            if not cluster.members_only:
                _check_deleted_tasks_absent(cluster)
                _check_copies_kept(cluster, nodes.values())
            running = [item for item in nodes.values() if not item.instance.is_stopping]
            stopped_count = len(nodes) - len(running)
            while len(stop_times) < stopped_count:
                stop_times.append(cluster.clock.now)
            for monitored in running:
                _check_resource_bounds(cluster, monitored, stop_times)
            await trio.sleep(interval_s)


def _running_instances(cluster: SimCluster) -> list[NodeInstance]:
    instances = [cluster.machines[name].instance for name in cluster.running_names()]
    return [
        instance for instance in instances if instance is not None and instance.started.is_set()
    ]


# Membership


async def _monitor_membership_view(cluster: SimCluster, instance: NodeInstance) -> None:
    membership = instance.node.services.membership
    version, digest = -1, b""
    before: tuple[Member, ...] = ()
    while True:
        version = await membership.wait_for_change(version)
        if instance.is_stopping:
            return
        now = membership.members()
        _check_view_change(cluster, instance, before, now)
        before = now
        if cluster.members_only:
            continue  # In large clusters, rings are compared only at the end.
        ring = membership.ring()
        if ring.digest != digest:
            digest = ring.digest
            replicas = tuple(ring.replicas(task_id, 3) for task_id in SAMPLE_TASK_IDS)
            cluster.oracle.check_ring_agreement(instance.process.name, digest.hex(), replicas)


def _check_view_change(
    cluster: SimCluster, instance: NodeInstance, before: tuple[Member, ...], now: tuple[Member, ...]
) -> None:
    """Check that no member's (incarnation, state) pair has regressed."""
    same = set(map(id, before))
    changed = [member for member in now if id(member) not in same]
    old = {member.node_id: member for member in before} if changed else {}
    viewer = instance.process.name
    for member in changed:
        name = cluster.name_of(member.node_id.hex())
        previous = old.get(member.node_id)
        if previous is not None and _member_precedence(member) < _member_precedence(previous):
            what = "incarnation" if member.incarnation < previous.incarnation else "state"
            cluster.report_violation(f"{what} of {name} regressed on {viewer}")
        if previous is None or member.incarnation > previous.incarnation:
            _check_incarnation_was_announced(cluster, viewer, name, member)
        if cluster.event_log is not None:
            cluster.event_log.record_view(cluster.clock.now, viewer, name, member.state)
        for listener in cluster.view_listeners:
            listener(viewer, name, member)


def _member_precedence(member: Member) -> tuple[int, int]:
    return member.incarnation, _STATE_PRECEDENCE[member.state]


def _check_incarnation_was_announced(
    cluster: SimCluster, viewer: str, name: str, member: Member
) -> None:
    """Check that the member itself has announced the incarnation that `viewer` sees."""
    oracle, node_id = cluster.oracle, member.node_id.hex()
    if member.incarnation <= oracle.record_incarnation(node_id, 0):
        return
    instances = _instances_with_id(cluster, node_id)
    # A dead process may have reached an incarnation that we never observed.
    if all(instance.started.is_set() and not instance.is_stopping for instance in instances):
        own_incarnation = max((_own_incarnation(instance) for instance in instances), default=0)
        if member.incarnation > oracle.record_incarnation(node_id, own_incarnation):
            cluster.report_violation(f"{viewer} sees an incarnation that {name} never announced")


def _instances_with_id(cluster: SimCluster, node_id: str) -> list[NodeInstance]:
    """Return the latest process of each machine with this ID (several if the key was cloned)."""
    machines = [m for m in cluster.machines.values() if m.identity.node_id.hex() == node_id]
    return [machine.instance for machine in machines if machine.instance is not None]


def _own_incarnation(instance: NodeInstance) -> int:
    me = instance.node.services.membership.get_member(instance.node.node_id)
    return me.incarnation if me is not None else 0


# Tasks


def _check_deleted_tasks_absent(cluster: SimCluster) -> None:
    """Check that no task reappears on a node that confirmed its deletion."""
    deleted = cluster.oracle.model.deleted
    for instance in _running_instances(cluster):
        name = instance.process.name
        if instance.disk.has_failed:
            continue  # The disk may have rejected the deletion. Schedulers will resend it.
        confirmed = [task for task, nodes in deleted.items() if name in nodes]
        shown = (
            {(task.name, task.tag) for task in instance.node.services.store_lister.list_tasks()}
            if confirmed
            else ()
        )
        for task in confirmed:
            if task in shown:
                cluster.report_violation(f"deleted task {task[0]!r} reappeared on {name}")
                deleted[task].discard(name)


async def _check_inherited_files(cluster: SimCluster, instance: NodeInstance) -> None:
    """Check that a node deletes the files that it finds at startup and has no use for."""
    name = instance.process.name
    if instance.is_stopping:
        return
    if orphans := instance.inherited_files.intersection(list_orphan_files(cluster, name)):
        # The node may have just replaced one of them with a private copy.
        await trio.sleep(CHECK_INTERVAL_S)
        if instance.is_stopping or instance.disk.has_failed:
            return
        if orphans.intersection(list_orphan_files(cluster, name)):
            cluster.report_violation(f"{name} kept a file that its quota does not account for")


def _check_copies_kept(cluster: SimCluster, nodes: Iterable[_MonitoredNode]) -> None:
    """Check that no node drops a copy that the current version of an acknowledged name needs.

    The importer's copy is always needed. Copies on the disks of stopped nodes still count.
    """
    last = {monitored.instance.process.name: monitored for monitored in nodes}
    dropped: list[tuple[str, Reference]] = []
    for name, monitored in last.items():
        if not monitored.instance.is_stopping:
            now = _list_copies(monitored.instance.node)
            if monitored.instance.disk.is_intact:
                dropped += [
                    (name, item) for key, item in monitored.copies.items() if key not in now
                ]
            monitored.copies = now
    for name, item in dropped:
        manifest, wanted = item.signed.manifest, _count_wanted_copies(cluster, item)
        left = sum((item.task_id, item.blob_id) in other.copies for other in last.values())
        if (name, (manifest.cid, manifest.tag)) in cluster.oracle.model.local_deletions:
            wanted = min(wanted, 1)
        elif wanted and item.is_original and not _has_reference(last[name].instance.node, item):
            cluster.report_violation(f"{name} dropped its import of {manifest.cid!r}")
        if left < wanted:
            what = "a wanted copy" if left else "the last complete copy"
            cluster.report_violation(f"{name} dropped {what} of {manifest.cid!r}")


def _has_reference(node: SimNode, reference: Reference) -> bool:
    return node.services.store.catalog.is_referenced(reference.blob_id, reference.task_id)


def _count_wanted_copies(cluster: SimCluster, reference: Reference) -> int:
    """Return how many copies eviction had to leave of a blob since the previous check."""
    manifest, model = reference.signed.manifest, cluster.oracle.model
    task = manifest.cid, manifest.tag
    history, record = model.histories[task], cluster.find_newest_record(*task)
    is_current = (
        task in model.acknowledged
        and history.digests.get(history.floor) == manifest.digest
        and history.floor_raised_at < cluster.clock.now - CHECK_INTERVAL_S
        and (
            record is None
            or (
                record.manifest is not None and record.manifest.manifest.generation == history.floor
            )
        )
        and (cluster.oracle.is_linearizable or len(history.mutations) == 1)
    )
    if not is_current or manifest.expires_at is not None or manifest.retention == "cache":
        return 0
    return (record.manifest.manifest if record and record.manifest else manifest).copies


def _list_copies(node: SimNode) -> dict[tuple[TaskId, BlobId], Reference]:
    catalog = node.services.store.catalog
    return {
        (task_id, item.blob_id): item
        for task_id in catalog.list_task_ids()
        for item in catalog.get_references(task_id)
        if catalog.has_complete_blob(item.blob_id)
    }


# Resource bounds


def _check_resource_bounds(
    cluster: SimCluster, monitored: _MonitoredNode, stop_times: Sequence[float]
) -> None:
    node, host = monitored.instance.node, monitored.instance.host
    machines = len(cluster.machines)
    port = host.ports.get(PORT)
    recent_stops = len(stop_times) - bisect_left(stop_times, monitored.gossip_since)
    gossip_limit = _compute_gossip_limit(machines, recent_stops)
    bounds = {
        "open streams": (len(host.streams), MAX_STREAMS_BASE + MAX_STREAMS_PER_MACHINE * machines),
        "members": (len(node.services.membership.members()), machines),
        "unread datagrams": (
            port.inbox.queued_count if port is not None else 0,
            MAX_QUEUED_DATAGRAMS,
        ),
        "gossip bytes/s": (_measure_gossip_rate(cluster, monitored), gossip_limit),
    }
    for what, (found, bound) in bounds.items():
        if found > bound and what not in monitored.reported:
            monitored.reported.add(what)
            cluster.report_violation(
                f"{monitored.instance.process.name} has {found:.0f} {what}, limit is {bound}"
            )


def _compute_gossip_limit(machines: int, stops: int) -> int:
    """Return a node's limit in bytes per second, for a window in which `stops` nodes have stopped.

    A death is spread as `DEATH_QUORUM` accusations, and a node sends each `retransmit_limit` times.
    """
    death_bytes = DEATH_QUORUM * ACCUSATION_BYTES * retransmit_limit(machines)
    return MAX_GOSSIP_BYTES_PER_S + round(stops * death_bytes / GOSSIP_RATE_WINDOW_S)


def _measure_gossip_rate(cluster: SimCluster, monitored: _MonitoredNode) -> float:
    """Return the node's average datagram send rate over the current window, in bytes per second.

    The rest of an incomplete window counts as silence, so that short runs are checked too.
    """
    elapsed_s = cluster.clock.now - monitored.gossip_since
    sent_bytes = monitored.instance.node.metrics.value("datagram_sent_bytes")
    bytes_per_s = (sent_bytes - monitored.gossip_bytes) / max(elapsed_s, GOSSIP_RATE_WINDOW_S)
    if elapsed_s >= GOSSIP_RATE_WINDOW_S:
        monitored.gossip_bytes, monitored.gossip_since = sent_bytes, cluster.clock.now
    peak = "peak gossip bytes/s"
    cluster.metrics[peak] = max(cluster.metrics.get(peak, 0.0), round(bytes_per_s))
    return bytes_per_s
