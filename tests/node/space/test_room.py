"""What must stay is no room."""

import pytest
import trio

from gossipcache.model.config import StoreConfig
from gossipcache.node.space import room
from gossipcache.protocol.messages.schedule import CopiesRequest
from tests.node.harness import PIECE_BYTES, SimCluster, query, record_requests, run_in_cluster
from tests.node.helpers import delete_local, make_content

SIZE = 4 * PIECE_BYTES
QUOTA_BYTES = 100 * SIZE
STORE = StoreConfig(quota_bytes=QUOTA_BYTES)
ANNOUNCE_S = 5.0


async def measure_kept_bytes(world: SimCluster, machine: str = "n1") -> int:
    await trio.sleep(ANNOUNCE_S)
    machines = await world.node("n0").services.handover.list_machines()
    return next(QUOTA_BYTES - item.room_bytes for item in machines if item.name == machine)


async def download(world: SimCluster, name: str = "file", size: int = SIZE) -> None:
    await world.import_content("n0", name, 0, content=(name.encode() * size)[:size])
    await world.export("n1", name, sync=True)


async def hold_last_copy(world: SimCluster, name: str = "file", size: int = SIZE) -> None:
    await download(world, name, size)
    await trio.sleep(1)
    assert await delete_local(world, "n0", name)


async def hold_required_copy(world: SimCluster) -> None:
    await world.import_content("n0", "file", 0, content=make_content(0, SIZE), copies=3)


async def hold_pin(world: SimCluster) -> None:
    await download(world)
    await world.node("n1").services.pins.add([query("file")])


async def hold_import(world: SimCluster) -> None:
    await world.import_content("n1", "file", SIZE)


async def lose_other_holder(world: SimCluster) -> None:
    await world.import_content("n2", "file", SIZE)
    await world.export("n1", "file", sync=True)
    await world.stop("n2")


@pytest.mark.parametrize(
    "hold", [hold_last_copy, hold_required_copy, hold_pin, hold_import, lose_other_holder]
)
def test_room_excludes_what_must_stay_and_includes_spare_copies(hold) -> None:
    async def test(world: SimCluster) -> None:
        await download(world, "spare")
        assert await measure_kept_bytes(world) == 0
        await hold(world)
        assert await measure_kept_bytes(world) == SIZE

    run_in_cluster(test, store=STORE)


@pytest.mark.slow
def test_room_is_estimated_from_sample_when_store_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(room, "SAMPLE_SIZE", 16)

    async def test(world: SimCluster) -> None:
        await hold_last_copy(world, "large", 10 * SIZE)
        for number in range(40):
            await (hold_last_copy if number < 20 else download)(world, f"small-{number}")
        with record_requests(world, "n1", CopiesRequest) as requests:
            kept_bytes = await measure_kept_bytes(world)
        assert kept_bytes == pytest.approx(30 * SIZE, abs=50 * SIZE / 16)
        assert 0 < len({task for item in requests for task in item.task_ids}) <= 16

    run_in_cluster(test, store=STORE)


def test_room_is_not_measured_when_nobody_asks() -> None:
    async def test(world: SimCluster) -> None:
        await download(world)
        await measure_kept_bytes(world)
        with record_requests(world, "n1", CopiesRequest) as requests:
            await trio.sleep(120)
        assert not requests

    run_in_cluster(test, store=STORE)
