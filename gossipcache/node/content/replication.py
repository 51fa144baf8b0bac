"""Complete copies of a task on several nodes.

`bring` brings the content to nodes that the caller names, `spread` to as many nodes as are wanted.
It asks them in the order of `next_places`. They fetch the content like any other task
(`deliveries`).

`keep_copies` replaces copies that are lost later. The complete holder with the lowest id is
responsible. It checks the number of copies when members come and go, and from time to time.

No node evicts a copy unless as many others remain as are wanted (`evicting`). All further copies,
for example on a node that has returned, are cache: they go when room is needed.
"""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice

import trio

from gossipcache.errors import Busy, GossipcacheError, NodeUnreachable, TimedOut
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.timeouts import RPC_TIMEOUT_S
from gossipcache.node.content.replication_queue import ANSWER_WITHIN_S
from gossipcache.node.context import NodeContext
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.replication import ReplicateRequest, ReplicateResponse
from gossipcache.system.concurrency import for_each_concurrent
from gossipcache.transfer.store.index import StoredTask

REVIEW_INTERVAL_S = 60.0
SETTLE_S = 5.0
"""Wait this long after a change of the membership. A member that comes back at once was not
missed."""
REVIEWS_AT_ONCE = 8
"""Several reviews run at once, so that a hanging replica delays few tasks."""
SILENT_S = 10.0
"""A node that gives no answer for this long gets no copy."""
STANDSTILL_S = 300.0
"""The same for a node that gets no byte for this long, for example since it fetches other copies
first."""
MAX_CAUSES = 3
"""Most nodes that a message names."""

Note = Callable[[NodeId, int], None]


@dataclass(frozen=True)
class Spread:
    """The nodes with a complete copy of a task, and why other nodes could not take one."""

    holders: tuple[NodeId, ...]
    failures: dict[NodeId, GossipcacheError]


async def bring(
    services: NodeContext,
    signed: SignedManifest,
    nodes: Iterable[NodeId],
    *,
    wait: bool = True,
    note: Note | None = None,
    timeout_s: float = math.inf,
    is_wanted: bool = True,
) -> dict[NodeId, GossipcacheError]:
    """Brings the content of a task to these nodes. Returns when each node has a complete and
    durable copy, or cannot have one, or the time is over. Returns the reasons of the latter two.

    Tells `note` how many bytes each node has. Without `wait`, returns when the nodes have answered,
    and they fetch the content on their own. For `is_wanted` see `ReplicateRequest`.
    """
    request = ReplicateRequest(manifest=signed.signed, wait=wait, is_wanted=is_wanted)
    failures: dict[NodeId, GossipcacheError] = {}

    async def one(node: NodeId) -> None:
        with trio.move_on_after(timeout_s):
            try:
                if wait:
                    await _await_copy(services, request, node, note)
                else:
                    await _ask(services, request, node)
            except GossipcacheError as error:
                failures[node] = error
            return
        failures[node] = TimedOut(f"its copy is still incomplete after {timeout_s:.3g} s")

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(one, node)
    return failures


async def _ask(services: NodeContext, request: ReplicateRequest, node: NodeId) -> ReplicateResponse:
    timeout_s = RPC_TIMEOUT_S + (ANSWER_WITHIN_S if request.wait else 0.0)
    return await services.transport.request(node, request, ReplicateResponse, timeout_s)


async def _await_copy(
    services: NodeContext, request: ReplicateRequest, node: NodeId, note: Note | None
) -> None:
    """Asks until the copy on `node` is complete. Raises the reason if that does not come."""
    answered_at = grown_at = trio.current_time()
    done_bytes = 0
    while True:
        try:
            state = await _ask(services, request, node)
        except (Busy, NodeUnreachable, TimedOut):
            is_silent = trio.current_time() >= answered_at + SILENT_S
            if is_silent or not services.membership.is_alive(node):
                raise
            await trio.sleep(ANSWER_WITHIN_S)
            continue
        answered_at = trio.current_time()
        if note is not None:
            note(node, state.done_bytes)
        if state.is_complete:
            return
        if state.done_bytes > done_bytes:
            done_bytes, grown_at = state.done_bytes, answered_at
        elif answered_at >= grown_at + STANDSTILL_S:
            raise TimedOut(f"its download made no progress for {STANDSTILL_S:g} s")


async def spread(
    services: NodeContext,
    signed: SignedManifest,
    holders: Iterable[NodeId],
    copies: int,
    *,
    wait: bool = True,
    note: Note | None = None,
) -> Spread:
    """Brings the content to more nodes than `holders`, until `copies` nodes have all of it, or no
    other node can take it. For `wait` and `note` see `bring`."""
    complete, failures = list(holders), dict[NodeId, GossipcacheError]()
    while (missing := copies - len(complete)) > 0:
        places = list(islice(_places(services, signed.task_id, complete, failures), missing))
        if not places:
            break
        failed = await bring(services, signed, places, wait=wait, note=note)
        complete += [node for node in places if node not in failed]
        failures |= failed
    return Spread(tuple(complete), failures)


def _places(
    services: NodeContext, task_id: TaskId, holders: list[NodeId], without: Container[NodeId]
) -> Iterator[NodeId]:
    able = {
        node: _zone(services, node)
        for node in able_nodes(services)
        if node not in holders and node not in without
    }
    return next_places(task_id, able, [_zone(services, holder) for holder in holders])


def able_nodes(services: NodeContext) -> list[NodeId]:
    """The other live nodes that can hold copies."""
    members = services.membership.members()
    return [
        one.node_id
        for one in members
        if one.state == "alive" and "peer" in one.roles and one.node_id != services.node_id
    ]


def _zone(services: NodeContext, node: NodeId) -> str:
    member = services.membership.get_member(node)
    return "" if member is None else member.zone


def why_no_more(services: NodeContext, made: Spread) -> str:
    """Why there are fewer copies than wanted."""
    causes = [
        f"{services.get_member_name(node)}: {error.message}"
        for node, error in made.failures.items()
    ]
    if causes:
        return "; ".join(causes[:MAX_CAUSES])
    count = len(made.holders)
    return f"the cluster has {count} live nodes" if count > 1 else "no other node is online"


def next_places(
    task_id: TaskId, able: Mapping[NodeId, str], holders: Iterable[str]
) -> Iterator[NodeId]:
    """Yields the nodes of `able` (with their zones), in the order in which to ask them for a copy.
    `holders` are the zones of the copies that exist.

    Zones with the fewest copies come first. Within a zone, a hash of task and node decides, so that
    tasks are spread.
    """
    counts = Counter(holders)
    left = sorted(able, key=lambda node: _rank(task_id, node))
    while left:
        node = min(left, key=lambda node: counts[able[node]])
        left.remove(node)
        counts[able[node]] += 1
        yield node


def _rank(task_id: TaskId, node: NodeId) -> bytes:
    return hashlib.blake2b(task_id + node, digest_size=8).digest()


async def other_holders(services: NodeContext, task_id: TaskId) -> list[NodeId]:
    """The other live nodes with a complete copy, by id. Raises `NodeUnreachable`."""
    holders = await services.announcer.find_holders(task_id, RPC_TIMEOUT_S)
    return sorted(
        one.node_id for one in holders.online if one.complete and one.node_id != services.node_id
    )


async def answering_holders(
    services: NodeContext, signed: SignedManifest, at_most: int
) -> list[NodeId]:
    """The same for `at_most` nodes, but only those that answer. Others can have died a moment ago.
    Raises `NodeUnreachable`."""
    known = (await other_holders(services, signed.task_id))[:at_most]
    silent = await bring(services, signed, known)
    return [node for node in known if node not in silent]


async def keep_copies(services: NodeContext) -> None:
    """Replaces copies that are lost, for as long as the node runs."""
    while True:
        seen = services.membership.version
        complete = [one for one in services.store.replicated() if one.complete]
        short = set[TaskId]()
        await for_each_concurrent(
            complete, partial(_review, services, short), limit=REVIEWS_AT_ONCE
        )
        services.metrics.set("tasks_under_replicated", len(short))
        with trio.move_on_after(REVIEW_INTERVAL_S):
            await services.membership.wait_for_change(seen)
        await trio.sleep(SETTLE_S)


async def _review(services: NodeContext, short: set[TaskId], stored: StoredTask) -> None:
    """Asks more nodes to keep the task, if it has too few complete copies and this node is
    responsible. Adds the task to `short` if there are not enough nodes for it."""
    try:
        others = await other_holders(services, stored.task_id)
        if not others or services.node_id < others[0]:
            holders = [services.node_id, *others]
            made = await spread(services, stored.signed, holders, stored.copies, wait=False)
            if len(made.holders) < stored.copies:
                short.add(stored.task_id)
    except GossipcacheError:
        services.metrics.count("replication_check_failures")
