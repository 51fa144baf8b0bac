"""Tests that count the requests of commands on many names that another node holds."""

import pytest
import trio

from gossipcache.model.results import DeleteResult, ImportResult
from gossipcache.node.progress import ProgressTracker
from gossipcache.requests import (
    DELETE_TIMEOUT_S,
    BatchPushRequest,
    CopyRequest,
    DeleteRequest,
    TaskQuery,
)
from tests.node.harness import run_in_cluster
from tests.node.test_write_costs import costs

__all__ = ["costs"]

NAMES = tuple(f"folder/{number}" for number in range(100))


async def copy(node):
    requests = [CopyRequest(TaskQuery(name), f"new/{name}") for name in NAMES]
    outcomes = await node.services.copier.copy_many(requests)
    assert all(isinstance(outcome, ImportResult) for outcome in outcomes)


async def push(node):
    result = await node.services.pusher.push(BatchPushRequest(NAMES, ("n2",)), ProgressTracker())
    assert [item.state for item in result.copies] == ["complete"]


async def delete(node):
    listing = await node.list_cluster_tasks("folder/", None)
    requests = [
        DeleteRequest(TaskQuery(entry.name), record_version=entry.version)
        for entry in listing.entries
    ]
    outcomes = await node.delete_many(requests, DELETE_TIMEOUT_S)
    assert list(map(type, outcomes)) == [DeleteResult] * len(NAMES)


@pytest.mark.slow
@pytest.mark.parametrize("operation", [copy, push, delete])
def test_batch_takes_fewer_requests_than_it_has_names(costs, operation):
    async def test(world):
        await world.import_many("n0", NAMES, 1000)
        await trio.sleep(5.0)
        costs.clear()
        await world.run_on_node("n1", operation)
        assert 0 < costs["requests"] < len(NAMES)

    run_in_cluster(test, nodes=3)
