"""Tests for when a new replica becomes ready after a ring change."""

import random
from collections.abc import Callable, Mapping

import pytest
from msgspec.structs import replace

from gossipcache.dht.records.acceptor import Acceptor
from gossipcache.dht.records.proposer import Proposer, ResponsesByNode
from gossipcache.dht.records.reconfiguration import Reconfigurer, SchedulerView
from gossipcache.model.ids import NodeId
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.paxos import StateTransferRequest, VersionedRing

ONE, TWO, THREE, NEW = (NodeId(name * 16) for name in (b"1", b"2", b"3", b"9"))
EMPTY = VersionedRing(1, 1, ())
EARLIER = VersionedRing(2, 1, (ONE, TWO, THREE))
RING = VersionedRing(3, 1, (*EARLIER.members, NEW), (EARLIER.as_previous,))


def make_acceptor(node: NodeId, *rings: VersionedRing) -> Acceptor:
    replica = Acceptor(node)
    for ring in rings:
        assert replica.adopt_ring(ring)
    return replica


class PreviousReplicas:
    """A fake transport from the new replica to the schedulers of the previous ring."""

    def __init__(self) -> None:
        self.live = {node: make_acceptor(node, EMPTY, EARLIER) for node in (ONE, TWO, THREE)}

    async def multicast(
        self, messages: Mapping[NodeId, Message], is_sufficient: Callable[[ResponsesByNode], bool]
    ) -> ResponsesByNode:
        return {
            node: self.live[node].handle_request(message, NEW)
            for node, message in messages.items()
            if node in self.live
        }

    async def sleep(self, seconds: float) -> None:
        """Return immediately."""


def make_view(*live: NodeId) -> SchedulerView:
    return SchedulerView(lambda: live, lambda _node: False, lambda: False)


async def test_new_replica_is_never_ready_when_copy_quorum_is_offline() -> None:
    others, new = PreviousReplicas(), make_acceptor(NEW, EARLIER, RING)
    del others.live[ONE], others.live[TWO]
    reconfigurer = Reconfigurer(Proposer(new, others, random.Random(1)), make_view(THREE, NEW))
    for now_s in (0.0, 1e6):
        await reconfigurer.step(now_s)
        assert not new.state.is_ready
    assert reconfigurer.is_degraded()


async def test_new_replica_is_ready_immediately_when_quorum_responds() -> None:
    others, new = PreviousReplicas(), make_acceptor(NEW, EARLIER, RING)
    del others.live[ONE]
    reconfigurer = Reconfigurer(
        Proposer(new, others, random.Random(1)), make_view(*others.live, NEW)
    )
    await reconfigurer.step(0.0)
    assert new.state.is_ready


@pytest.mark.parametrize("sources", [(ONE,), (ONE, TWO), (ONE, TWO, THREE)], ids=len)
async def test_new_replica_is_not_ready_when_live_sources_are_silent(
    sources: tuple[NodeId, ...],
) -> None:
    earlier = VersionedRing(2, 1, sources)
    ring = VersionedRing(3, 1, (*sources, NEW), (earlier.as_previous,))
    others, new = PreviousReplicas(), make_acceptor(NEW, earlier, ring)
    others.live = {}
    reconfigurer = Reconfigurer(Proposer(new, others, random.Random(1)), make_view(*sources, NEW))
    for now in (0.0, 1e6):
        await reconfigurer.step(now)
        assert not new.state.is_ready
    others.live = {node: make_acceptor(node, EMPTY, earlier) for node in sources}
    await reconfigurer.step(1e6)
    assert new.state.is_ready


async def test_state_transfer_resumes_when_sources_fall_silent_between_pages() -> None:
    cursors: list[bytes] = []

    class FirstPageOnly(PreviousReplicas):
        async def multicast(
            self,
            messages: Mapping[NodeId, Message],
            is_sufficient: Callable[[ResponsesByNode], bool],
        ) -> ResponsesByNode:
            answers = await super().multicast(messages, is_sufficient)
            for node, answer in answers.items():
                if isinstance(request := messages[node], StateTransferRequest):
                    cursors.append(request.after)
                    if not request.after:
                        answers[node] = replace(answer, until=bytes(32))
                        del self.live[node]
            return answers

    new = make_acceptor(NEW, EARLIER, RING)
    live = (ONE, TWO, THREE, NEW)
    others = FirstPageOnly()
    sources = dict(others.live)
    reconfigurer = Reconfigurer(Proposer(new, others, random.Random(1)), make_view(*live))
    await reconfigurer.step(0.0)
    assert not new.state.is_ready
    others.live = sources
    await reconfigurer.step(0.0)
    assert new.describe_ring().is_ready
    assert cursors == [b""] * 3 + [bytes(32)] * 3


async def test_scheduler_founds_no_ring_when_another_joins_during_exchange() -> None:
    live = [TWO, THREE]

    class JoiningScheduler(PreviousReplicas):
        async def multicast(
            self,
            messages: Mapping[NodeId, Message],
            is_sufficient: Callable[[ResponsesByNode], bool],
        ) -> ResponsesByNode:
            live.append(ONE)
            return await super().multicast(messages, is_sufficient)

    others, acceptor = JoiningScheduler(), make_acceptor(TWO)
    others.live = {THREE: make_acceptor(THREE)}
    view = SchedulerView(lambda: live, lambda _node: False, lambda: True)
    await Reconfigurer(Proposer(acceptor, others, random.Random(1)), view).step(0.0)
    assert not acceptor.ring.number
