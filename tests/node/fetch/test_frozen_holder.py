"""Tests that a read in parts leaves a frozen holder, in virtual time."""

import pytest
import trio

from gossipcache.model.config import TransferConfig
from gossipcache.node.fetch.inline_parts import PART_TIMEOUT_S
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Pause
from tests.node.harness import SimCluster, read_content, run_in_cluster
from tests.node.helpers import make_content


@pytest.mark.slow
def test_read_in_parts_moves_to_another_holder_when_the_first_freezes() -> None:
    content = make_content(0, 260_000)

    async def test(world: SimCluster) -> None:
        frozen, healthy = world.node("n1").metrics, world.node("n2").metrics

        async def read() -> None:
            assert await read_content(world, "n0", "file") == content

        await world.import_content("n1", "file", 0, content=content)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await world.wait_for(
                "a part is sent", lambda: frozen.value("inline_sent_bytes") > 0, PART_TIMEOUT_S
            )
            assert 0 < frozen.value("inline_sent_bytes") < len(content)
            await FaultInjector(world).inject(Pause(node="n1", for_s=2 * PART_TIMEOUT_S))
            frozen_at = trio.current_time()
            await world.import_content("n2", "file", 0, content=content)
        assert healthy.value("inline_sent_bytes") == len(content)
        assert trio.current_time() - frozen_at < PART_TIMEOUT_S - 1
        await trio.sleep(2 * PART_TIMEOUT_S)

    # A holder with so low an `upload_rate` would offer no parts, so we slow down the reader.
    run_in_cluster(test, nodes=3, transfer=TransferConfig(download_rate=64 * 1024))
