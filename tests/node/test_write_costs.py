"""Tests that count the work of a small write and of a deletion, over all three nodes."""

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
import trio

from gossipcache.net.pool import ConnectionManager
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.schedule import AnnounceRequest, HeartbeatRequest
from gossipcache.requests import ImportRequest
from sim.cluster.client import SimNode
from sim.cluster.machine import SimWorkers
from sim.storage.disk import SimDisk
from tests.node.harness import SimCluster, make_delete_request, run_in_cluster

NAME = "folder/name"
_Operation = Callable[[SimNode], Awaitable[object]]


@pytest.fixture
def costs(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the requests to other nodes, the jobs for threads, and the syncs."""
    counts = Counter[str]()

    def count_calls(owner: type, name: str, label: Callable[..., str]) -> None:
        method = getattr(owner, name)

        def counted(*arguments: Any) -> Any:
            counts[label(*arguments)] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)

    def label_request(_pool: object, _node: object, message: Message, *_: object) -> str:
        return "upkeep" if isinstance(message, HeartbeatRequest | AnnounceRequest) else "requests"

    count_calls(ConnectionManager, "request", label_request)
    count_calls(SimWorkers, "run", lambda *_: "thread hops")
    count_calls(SimDisk, "sync", lambda *_: "syncs")
    return counts


async def write(node: SimNode) -> None:
    await node.import_files([ImportRequest(None, NAME)], lambda *_: None, [bytes(4000)])


async def delete(node: SimNode) -> object:
    return await node.delete(make_delete_request(NAME))


@pytest.mark.parametrize(
    ("operation", "limits"),
    [
        # A read, a prepare and an accept go to two other replicas, and the write to its owner.
        # Each replica syncs twice. The content needs its pack, the sidecar and the catalog.
        (write, {"requests": 3 * 2 + 1, "thread hops": 3 * 2 + 4, "syncs": 3 * 2 + 3}),
        # Two more rounds find the copies. The catalog syncs the deletion, reference and blob.
        (delete, {"requests": 5 * 2 + 1, "thread hops": 3 * 2 + 2, "syncs": 3 * 2 + 3}),
    ],
)
def test_small_change_stays_within_its_costs(
    costs: Counter[str], operation: _Operation, limits: dict[str, int]
) -> None:
    async def test(world: SimCluster) -> None:
        # This keeps a pack open, as on a node that is in use.
        other = [ImportRequest(None, "other")]
        await world.run_on_node(
            "n0", lambda node: node.import_files(other, lambda *_: None, [b"x"])
        )
        if operation is delete:
            await world.run_on_node("n0", write)
        await trio.sleep(1)
        costs.clear()
        await world.run_on_node("n0", operation)
        await trio.sleep(0.1)  # The slowest replica finishes in the background.
        exceeded = {key: costs[key] for key in limits if not 0 < costs[key] <= limits[key]}
        assert not exceeded

    run_in_cluster(test)
