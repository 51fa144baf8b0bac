"""Tests that a scheduler with a full, hung or failing disk is no worse than a dead one."""

import math
from contextlib import closing
from unittest.mock import patch

import pytest
import trio

from gossipcache.dht.records.wal import HUNG_WRITE_S
from gossipcache.errors import EntryNotFound, NoSpace
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.messages.replication import ReconcileRequest
from gossipcache.protocol.signing import Signed
from gossipcache.requests import PushRequest
from sim.cluster.cluster import HOME
from sim.storage.inodes import Defect
from tests.node.harness import (
    PIECE_BYTES,
    SendRequest,
    SimCluster,
    intercept_requests,
    query,
    run_in_cluster,
)
from tests.node.test_disk_full import fill_disk

SIZE = 4 * PIECE_BYTES
HANG_S = 100.0
CAUSES = ["full", "hung", "failing"]


def break_disk(world: SimCluster, machine: str, cause: str) -> list[Defect]:
    """Give a machine's disk a defect, and return the list to clear in order to repair it."""
    defects = world.machines[machine].disk.medium.defects
    by_cause = {
        "full": Defect(capacity_bytes=0),
        "hung": Defect(sync_delay_s=HANG_S),
        "failing": Defect(read_only=True),
    }
    defects.append(by_cause[cause])
    return defects


def list_faults(world: SimCluster, machine: str) -> dict[str, str]:
    """Return the disk faults that `members` shows on a machine."""
    members = world.node(machine).services.status.list_members()
    return {member.name: member.disk_fault for member in members if member.disk_fault}


async def wait_until_recovered(world: SimCluster) -> None:
    assert await world.expect_eventually(
        "every disk works", lambda: not list_faults(world, "n0"), within_s=3 * HANG_S
    )
    await trio.sleep(10.0)


@pytest.mark.slow
@pytest.mark.parametrize("cause", CAUSES)
def test_pair_writes_provisionally_until_other_disk_recovers(cause: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "old", SIZE)
        epoch = world.node("n0").services.records.epoch
        defects = break_disk(world, "n1", cause)
        assert (await world.import_content("n0", "new", SIZE)).warnings
        assert (await world.export("n0", "old")).warnings
        for machine in ("n0", "n1"):
            assert list_faults(world, machine) == {"n1": cause}
            problems = world.node(machine).services.status.list_problems()
            assert NoSpace.code in [problem.code for problem in problems]
            assert all(f"n1 (its disk is {cause})" in problem.message for problem in problems)
            assert all("forget" not in problem.hint for problem in problems)

        defects.clear()
        await wait_until_recovered(world)
        assert not (await world.export("n1", "new")).warnings
        assert world.node("n0").services.records.epoch == epoch

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [3, 4])
@pytest.mark.parametrize("cause", CAUSES)
def test_copies_and_quorums_avoid_faulty_disk(cause: str, nodes: int) -> None:
    async def test(world: SimCluster) -> None:
        defects = break_disk(world, "n1", cause)
        cids = [f"part {number}" for number in range(8)]
        started_at = trio.current_time()
        for cid in cids:
            assert not (await world.import_content("n0", cid, SIZE, copies=2)).warnings
        assert trio.current_time() < started_at + 3 * HUNG_WRITE_S
        await trio.sleep(2 * HUNG_WRITE_S)
        assert list_faults(world, "n2") == {"n1": cause}
        for cid in cids:
            assert not (await world.export("n2", cid)).warnings

        defects.clear()
        await wait_until_recovered(world)
        assert world.has_full_ring()
        await world.kill("n0")
        await trio.sleep(15.0)
        for cid in cids:
            assert not (await world.export("n1", cid)).warnings

    run_in_cluster(test, nodes=nodes)


@pytest.mark.slow
@pytest.mark.parametrize("cause", CAUSES)
def test_provisional_write_is_visible_when_gossip_of_fault_is_late(cause: str) -> None:
    async def test(world: SimCluster) -> None:
        core = world.node("n0").services.membership._core
        assert core is not None
        apply_record = core.state.apply_record
        first_heard_at = math.inf

        def apply_late(record: Signed, now: float, **options: bool) -> None:
            nonlocal first_heard_at
            if cause.encode() in record.payload:
                first_heard_at = min(first_heard_at, now)
                if now < first_heard_at + 3.0:
                    return
            apply_record(record, now, **options)

        with patch.object(core.state, "apply_record", apply_late):
            break_disk(world, "n1", cause)
            await world.import_content("n0", "new", SIZE)
            # Readers stop asking n1 once they hear of its fault, so n0 must have the offer.
            assert world.node("n0").services.record_server.get_record(derive_task_id("new", ""))

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_push_gives_up_when_disk_of_target_hangs() -> None:
    async def test(world: SimCluster) -> None:
        break_disk(world, "n1", "hung")
        await world.import_content("n0", "new", SIZE)
        started_at = trio.current_time()
        request = PushRequest(query("new"), to=("n1",))
        result = await world.run_on_node("n0", lambda node: node.push(request))
        assert [copy.state for copy in result.copies] == ["missing"]
        assert trio.current_time() < started_at + 2 * HUNG_WRITE_S

    run_in_cluster(test)


def exhaust_disk(world: SimCluster, machine: str) -> None:
    """Leave no free byte, not even in the reserves of the journals."""
    disk = world.machines[machine].disk
    for directory in (HOME, HOME / "store"):
        for name in disk.list_dir(directory):
            if name.endswith(".reserve"):
                with closing(disk.open(directory / name, "write")) as file:
                    file.truncate(0)
    fill_disk(world, machine)


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_delete_frees_space_when_no_byte_is_left(nodes: int, crashes: bool) -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("old", "kept"):
            await world.import_content("n0", cid, 256 * PIECE_BYTES)
        exhaust_disk(world, "n0")
        await world.delete("n0", "old")
        assert world.machines["n0"].disk.free_bytes(HOME) > 128 * PIECE_BYTES
        if crashes:
            await world.kill("n0")
            await world.start("n0")
        await trio.sleep(30.0)
        for machine in world.machines:
            assert list_faults(world, machine) == {}
            with pytest.raises(EntryNotFound):
                await world.stat(machine, "old")
        assert not (await world.import_content("n0", "new", SIZE)).warnings

    run_in_cluster(test, nodes=nodes)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["gc", "delete --local"])
@pytest.mark.parametrize("nodes", [1, 2, 3])
def test_local_removal_frees_space_when_no_byte_is_left(nodes: int, command: str) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content(
            "n0", "old", 256 * PIECE_BYTES, ttl_s=5.0 if command == "gc" else None
        )
        await world.import_content("n0", "small", 1)
        exhaust_disk(world, "n0")
        await world.delete("n0", "small")  # The scheduler notices when it writes.
        await trio.sleep(10.0)
        assert list_faults(world, "n0") == {"n0": "full"}
        if command == "gc":
            await world.run_on_node(
                "n0", lambda node: node.services.sweeper.sweep_and_collect_garbage()
            )
        else:
            await world.delete("n0", "old", local=True, force=True)
        assert world.machines["n0"].disk.free_bytes(HOME) > 128 * PIECE_BYTES
        await wait_until_recovered(world)

    run_in_cluster(test, nodes=nodes)


@pytest.mark.slow
def test_full_holder_can_drop_file_that_other_machine_has_deleted() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "old", 256 * PIECE_BYTES)
        exhaust_disk(world, "n0")
        await world.delete("n1", "old")
        await trio.sleep(10.0)
        assert list_faults(world, "n1") == {"n0": "full"}
        await world.delete("n0", "old", local=True, force=True)
        await wait_until_recovered(world)

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_delete_does_not_wait_for_holder_whose_disk_hangs() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "old", SIZE, copies=3)
        break_disk(world, "n1", "hung")
        started_at = trio.current_time()

        async def hang_on_n1(target: str, _request: object, send: SendRequest) -> object:
            # The simulator applies a change first, and only then waits for the disk.
            if target == "n1":
                await trio.sleep_forever()
            return await send()

        with intercept_requests(world, "n0", ReconcileRequest, hang_on_n1):
            result = await world.delete("n0", "old", timeout_s=60.0)
        assert trio.current_time() < started_at + 2 * HUNG_WRITE_S
        assert [(copy.name, copy.cause) for copy in result.copies if not copy.dropped] == [
            ("n1", "has a hung disk")
        ]

    run_in_cluster(test)


@pytest.mark.slow
def test_peer_downloads_when_only_scheduler_is_full() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "old", 64 * PIECE_BYTES)
        break_disk(world, "n0", "full")
        assert (await world.import_content("n1", "new", SIZE)).warnings
        await world.export("n1", "old")
        await world.export("n2", "new")
        page = await world.run_on_node(
            "n1", lambda node: node.services.records.list_tasks("", None)
        )
        assert (len(page.tasks), page.unresponsive) == (2, ())

    run_in_cluster(test, nodes=1, peers=2, prefixes=["new"])


@pytest.mark.slow
def test_disk_that_stays_slow_stays_offline() -> None:
    async def test(world: SimCluster) -> None:
        world.machines["n1"].disk.medium.defects.append(Defect(sync_delay_s=HUNG_WRITE_S + 2))
        await world.import_content("n0", "new", SIZE)
        for _ in range(60):
            await trio.sleep(1.0)
            assert list_faults(world, "n0") == {"n1": "hung"}

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_scheduler_counts_as_offline_when_journal_cannot_be_opened() -> None:
    async def test(world: SimCluster) -> None:
        await world.kill("n1")
        with patch("gossipcache.dht.records.wal.Journal") as journal:
            journal.open.side_effect = PermissionError()
            await world.start("n1")
            await trio.sleep(5.0)
            assert (await world.import_content("n0", "new", SIZE)).warnings
            assert list_faults(world, "n0") == {"n1": "failing"}
        await wait_until_recovered(world)
        assert not (await world.export("n1", "new")).warnings

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_forget_after_ignores_time_with_disk_fault() -> None:
    async def test(world: SimCluster) -> None:
        services = world.node("n0").services
        await world.run_on_node("n0", lambda _: services.policy.amend_policy(forget_after_s=60))
        break_disk(world, "n1", "full")
        await world.import_content("n0", "new", SIZE)
        await trio.sleep(120.0)
        await world.stop("n1")
        await trio.sleep(30.0)
        assert len(services.record_server.ring.members) == 3
        await trio.sleep(60.0)
        assert len(services.record_server.ring.members) == 2

    run_in_cluster(test)
