"""Tests for requests that overlap the import of a directory, in a simulated cluster."""

from functools import partial
from typing import Any

import pytest

from gossipcache.errors import Conflict
from gossipcache.protocol.messages.records import WriteRecordsRequest
from gossipcache.requests import CopyRequest, ImportRequest, TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.machine import DATA_DIR
from sim.cluster.oracle import write_tree
from tests.node.commands.test_sweep import make_object_store, put
from tests.node.harness import SendRequest, SimCluster, intercept_requests, run_in_cluster


@pytest.mark.slow
@pytest.mark.parametrize("action", ["put", "copy", "delete"])
def test_write_spares_directory_that_is_imported_meanwhile(action: str) -> None:
    async def write(node: SimNode) -> None:
        objects = make_object_store(node)
        if action == "delete":
            assert not await objects.delete(TaskQuery("model"))
            return
        with pytest.raises(Conflict):  # noqa: PT012
            if action == "put":
                await objects.put(ImportRequest(None, "model", replace=True), b"notes")
            else:
                await objects.copy(CopyRequest(TaskQuery("notes"), "model", replace=True))

    async def test(world: SimCluster) -> None:
        for name in ("model", "notes"):
            await put(world, "n1", name.encode(), name)
        write_tree(world.machines["n1"].disk, DATA_DIR / "model", {"weights": b"weights"})
        imports = [ImportRequest(DATA_DIR / "model", "model", replace=True)]

        async def import_first(_target: str, _message: object, send: SendRequest) -> Any:
            if imports:
                await world.run_on_node("n1", partial(SimNode.import_file, request=imports.pop()))
            return await send()

        with intercept_requests(world, "n0", WriteRecordsRequest, import_first):
            await world.run_on_node("n0", write)
        assert (await world.stat("n2", "model")).kind == "tree"

    run_in_cluster(test, nodes=3)
