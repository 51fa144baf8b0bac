"""Bring the existing shards of a version to the number of copies that its name asks for."""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from gossipcache.errors import NodeUnreachable, NoSpace
from gossipcache.model.hints import format_command
from gossipcache.model.ids import NodeId
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.copies.replicator import CopyGoal, Replicator
from gossipcache.node.names.publication import Publication
from gossipcache.node.names.publisher import Publisher
from gossipcache.node.spread.claims import ShardClaims
from gossipcache.node.spread.shard_placement import ShardDemand, place_shards
from gossipcache.node.spread.shards import ShardFinder, make_gone_error
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.protocol.spread import Shard
from gossipcache.requests import TaskQuery


@dataclass
class ShardKeeper:
    """Prepares the shards for `cp`, `mv` and `rollback`."""

    publisher: Publisher
    finder: ShardFinder
    claims: ShardClaims

    @asynccontextmanager
    async def keep_shards(self, item: Publication) -> AsyncIterator[None]:
        """Keep the shards of an existing version around a block that publishes it.

        They get their copies first, as far as machines take them; see `item.scarcest_part`.
        Before the block, raises `NodeUnreachable` unless an online machine has each of them, and
        `NoSpace` if their copies cannot fit.
        """
        source, finder = item.content, self.finder
        assert isinstance(source, SignedManifest)
        name = TaskQuery(item.manifest.cid, item.manifest.tag)
        # A shard never asks for fewer copies again, so a write that will fail must not raise them.
        live = await self.publisher.records.read_manifest(name.task_id, timeout_s=LOOKUP_TIMEOUT_S)
        await self.publisher.check_directory(item, live)
        copies = item.choose_copies(live)
        shards = (await finder.read_table(source)).list_distinct()
        async with self.claims.claim(name, (shard.owner for shard in shards)):
            holders = await finder.find_holders(shards)
            if not all(holders.values()):
                is_gone = None in await self.claims.renew(shards, 1)
                raise (make_gone_error if is_gone else _make_offline_error)(source.manifest)
            chosen = await self._place(item, holders, copies) if copies > 1 else holders
            renewed = await self.claims.renew(shards, copies)
            manifests = [signed for signed in renewed if signed is not None]
            if len(manifests) < len(shards):
                raise make_gone_error(source.manifest)
            if copies > 1:
                placed = zip(manifests, (chosen[shard] for shard in shards), strict=True)
                goals = await copy_shards(self.publisher.replicator, placed, copies)
                item.scarcest_part = max(goals, key=lambda goal: goal.missing_count)
            yield

    async def _place(
        self, item: Publication, holders: dict[Shard, list[NodeId]], copies: int
    ) -> dict[Shard, list[NodeId]]:
        """Choose the machines as an import does. Raises `NoSpace`, but never for a rollback."""
        machines = await self.publisher.handover.list_machines()
        demand = ShardDemand((), reused=holders, leftovers={}, copies=copies, head_bytes=0)
        place = partial(place_shards, demand, machines)
        try:
            return (await self.publisher.env.workers.run(place)).reused
        except NoSpace as error:
            if item.action == "rollback":
                return holders
            action = f"{item.action} to {item.manifest.display_name} with {copies} copies"
            raise NoSpace(f"cannot {action}: there is too little room", error.hint) from error


async def copy_shards(
    replicator: Replicator, placed: Iterable[tuple[SignedManifest, Sequence[NodeId]]], copies: int
) -> list[CopyGoal]:
    """Have the chosen nodes, or else others, keep each shard. Return what that has achieved."""
    me = replicator.members.node_id
    goals = [CopyGoal(signed, copies, preferred=nodes) for signed, nodes in placed]
    own = [goal for goal in goals if me in goal.preferred]
    failures = await replicator.request_copies(me, [goal.signed for goal in own], "copy")
    for position, goal in enumerate(own):
        if position not in failures:
            replicator.add_holder(goal, me)
    await replicator.ensure_copies(goals)
    return goals


def _make_offline_error(directory: Manifest) -> NodeUnreachable:
    return NodeUnreachable(
        f"version {directory.generation} of {directory.display_name} is unavailable: no online"
        " node has a part of it",
        f"start the machines that are off; {format_command('status')} lists them",
    )
