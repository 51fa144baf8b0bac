"""Safety: what is looked at while a world lives, at each change of a view and ten times a
virtual second. `witness` sees what is done to disks and sent; here the nodes are looked at.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import trio

from gossipcache.dht.membership.member import Member
from gossipcache.model.ids import derive_task_id
from sim.cluster.client import CalledNode
from sim.cluster.cluster import PORT, World
from sim.cluster.invariants.oracle import Task
from sim.cluster.machine import Incarnation

WATCH_INTERVAL_S = 0.1
WATCH_MANY_INTERVAL_S = 1.0
SAMPLE = tuple(derive_task_id(f"sample {number}", "") for number in range(64))
"""Tasks whose replicas are compared between nodes."""
STREAMS_BASE, STREAMS_PER_MACHINE = 128, 16
"""Strangers, who are let in up to a number; and with each other machine the control connections
and the piece channels of a few downloads."""
MAX_QUEUED = 512
"""Datagrams that wait to be read."""
_RANKS = {"alive": 0, "suspect": 1, "dead": 2, "left": 3}
"""Of one incarnation a member's state only rises."""
GOSSIP_WINDOW_S = 10.0
MAX_GOSSIP_BYTES_PER_S = 40_000
"""Of one node, over the window; a quiet one sends some hundred, a joining one some thousand."""


@dataclass(eq=False)
class _Watched:
    """One process, and what was seen of it."""

    life: Incarnation
    complete: dict[Task, None] = field(default_factory=dict)
    gossip_bytes: int = 0
    gossip_since: float = 0.0
    gossip_bytes_per_s: float = 0.0
    told: set[str] = field(default_factory=set)


async def watch(world: World) -> None:
    """Until cancelled: views only go forward and claim nothing that was not claimed; a deleted
    task stays away; the last complete copy stays; queues, streams and gossip are bounded."""
    watched: dict[Incarnation, _Watched] = {}
    interval_s = WATCH_MANY_INTERVAL_S if world.members_only else WATCH_INTERVAL_S
    async with trio.open_nursery() as nursery:

        def begin(life: Incarnation) -> None:
            watched[life] = _Watched(life, gossip_since=world.clock.now)
            nursery.start_soon(_watch_view, world, life)

        world.on_start = begin
        while True:
            if not world.members_only:
                _check_deleted(world)
                _check_copies(world, watched.values())
            for each in watched.values():
                if not each.life.is_ending:
                    _check_bounds(world, each)
            await trio.sleep(interval_s)


def _running(world: World) -> list[Incarnation]:
    lives = [world.machines[name].life for name in world.up()]
    return [life for life in lives if life is not None and life.started.is_set()]


# Views.


async def _watch_view(world: World, life: Incarnation) -> None:
    membership = life.node.services.membership
    version, epoch = -1, b""
    before: tuple[Member, ...] = ()
    while True:
        version = await membership.wait_change(version)
        if life.is_ending:
            return
        now = membership.members()
        _check_changes(world, life, before, now)
        before = now
        if world.members_only:
            continue  # The rings of so many are compared at the end.
        ring = membership.ring()
        if ring.epoch != epoch:
            epoch = ring.epoch
            replicas = tuple(ring.replicas(task_id, 3) for task_id in SAMPLE)
            world.witness.rings(life.process.name, epoch.hex(), replicas)


def _check_changes(
    world: World, life: Incarnation, before: tuple[Member, ...], now: tuple[Member, ...]
) -> None:
    """A view changed: the (incarnation, state) of a member does not go back."""
    same = set(map(id, before))
    changed = [member for member in now if id(member) not in same]
    old = {member.node_id: member for member in before} if changed else {}
    viewer = life.process.name
    for member in changed:
        name = world.name_of(member.node_id.hex())
        was = old.get(member.node_id)
        if was is not None and _rank(member) < _rank(was):
            what = "incarnation" if member.incarnation < was.incarnation else "state"
            world.report(f"on {viewer} the {what} of {name} went back")
        if was is None or member.incarnation > was.incarnation:
            _check_claim(world, viewer, name, member)
        if world.chronicle is not None:
            world.chronicle.viewed(world.clock.now, viewer, name, member.state)
        for listener in world.on_change:
            listener(viewer, name, member)


def _rank(member: Member) -> tuple[int, int]:
    return member.incarnation, _RANKS[member.state]


def _check_claim(world: World, viewer: str, name: str, member: Member) -> None:
    """No incarnation is one that the member never claimed."""
    witness, node_id = world.witness, member.node_id.hex()
    if member.incarnation <= witness.claims(node_id, 0):
        return
    lives = _lives_of(world, node_id)
    # One that is dead by now may have claimed more than was ever looked at.
    if all(each.started.is_set() and not each.is_ending for each in lives):
        mine = max((_own_incarnation(each) for each in lives), default=0)
        if member.incarnation > witness.claims(node_id, mine):
            world.report(f"on {viewer} {name} has an incarnation it never claimed")


def _lives_of(world: World, node_id: str) -> list[Incarnation]:
    """The last processes with this key: one, unless the key was copied."""
    machines = [m for m in world.machines.values() if m.identity.node_id.hex() == node_id]
    return [machine.life for machine in machines if machine.life is not None]


def _own_incarnation(life: Incarnation) -> int:
    me = life.node.services.membership.member(life.node.node_id)
    return me.incarnation if me is not None else 0


# Tasks.


def _check_deleted(world: World) -> None:
    """A node that confirmed a deletion does not show the task again."""
    deleted = world.witness.model.deleted
    for life in _running(world):
        name = life.process.name
        if life.disk.has_failed:
            continue  # It may have refused to note the deletion, which schedulers tell again.
        confirmed = [task for task, nodes in deleted.items() if name in nodes]
        shown = {(task.cid, task.tag) for task in life.node.list_tasks()} if confirmed else ()
        for task in confirmed:
            if task in shown:
                world.report(f"{name} shows {task[0]!r} again, which it had dropped")
                deleted[task].discard(name)


def _check_copies(world: World, watched: Iterable[_Watched]) -> None:
    """Of an acknowledged task the last complete copy is not dropped by the node that has it.
    What stands on the disk of a node that is down counts as a copy."""
    last = {each.life.process.name: each for each in watched}
    dropped: list[tuple[str, Task]] = []
    for name, each in last.items():
        if not each.life.is_ending:
            now = _complete(each.life.node)
            if each.life.disk.is_sound:
                dropped += [(name, task) for task in each.complete if task not in now]
            each.complete = now
    for name, task in dropped:
        elsewhere = any(task in each.complete for each in last.values())
        if task in world.witness.model.acknowledged and not elsewhere:
            world.report(f"{name} dropped the last complete copy of {task[0]!r}")


def _complete(node: CalledNode) -> dict[Task, None]:
    tasks = [stored for stored in node.services.store.tasks() if stored.complete]
    return {(each.signed.manifest.cid, each.signed.manifest.tag): None for each in tasks}


# Bounds.


def _check_bounds(world: World, each: _Watched) -> None:
    node, host = each.life.node, each.life.host
    machines = len(world.machines)
    port = host.ports.get(PORT)
    bounds = {
        "open streams": (len(host.streams), STREAMS_BASE + STREAMS_PER_MACHINE * machines),
        "members": (len(node.services.membership.members()), machines),
        "unread datagrams": (port.inbox.queued if port is not None else 0, MAX_QUEUED),
        "gossip bytes a second": (_gossip_rate(world, each), MAX_GOSSIP_BYTES_PER_S),
    }
    for what, (found, bound) in bounds.items():
        if found > bound and what not in each.told:
            each.told.add(what)
            world.report(f"{each.life.process.name} has {found:.0f} {what}, more than {bound}")


def _gossip_rate(world: World, each: _Watched) -> float:
    """What a node sent in datagrams, on the average of the last window that is over."""
    passed_s = world.clock.now - each.gossip_since
    if passed_s >= GOSSIP_WINDOW_S:
        sent = int(each.life.node.metrics.value("datagram_sent_bytes"))
        each.gossip_bytes_per_s = (sent - each.gossip_bytes) / passed_s
        each.gossip_bytes, each.gossip_since = sent, world.clock.now
        peak = "most gossip bytes/s"
        world.metrics[peak] = max(world.metrics.get(peak, 0.0), round(each.gossip_bytes_per_s))
    return each.gossip_bytes_per_s
