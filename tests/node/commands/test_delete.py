"""`delete`: everywhere for good, or here unless it is the last copy."""

from __future__ import annotations

from contextlib import closing

import msgspec
import pytest
import trio

from gossipcache.errors import NodeUnreachable, NotPermitted, TaskNotFound
from gossipcache.model.config import WritePolicy
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import sign_manifest, sign_tombstone
from gossipcache.protocol.messages.replication import DeleteCopyRequest, DeleteCopyResponse
from sim.cluster.machine import DATA_DIR
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import OldSnapshot, Pause
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    exporting,
    forget,
    importing,
    in_cluster,
    node_id,
    query,
)

SIZE = 3 * PIECE_BYTES


def test_every_alive_holder_drops_its_copy() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n1", "report")
        deleted = await world.delete("n2", "report")
        assert [world.name_of(node) for node in sorted(deleted.confirmed)] in (
            ["n0", "n1"],
            ["n1", "n0"],
        )
        assert deleted.pending == ()
        for name in world.running_names():
            assert world.node(name).list_tasks() == ()
            with pytest.raises(TaskNotFound, match="it was deleted"):
                await world.stat(name, "report")

    in_cluster(test)


@pytest.mark.parametrize("frozen_for_s", [0.0, 2.0, 30.0])
def test_a_frozen_holder_is_named(frozen_for_s: float) -> None:
    """Whether the others believe that it is alive, suspect or dead."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await FaultInjector(world).inject(Pause(node="n0", for_s=60.0))
        await trio.sleep(frozen_for_s)
        deleted = await world.delete("n1", "report")
        (copy,) = deleted.copies
        assert (copy.node, copy.address, copy.dropped) == (
            node_id(world, "n0"),
            "10.0.0.1:7100",
            False,
        )
        assert deleted.pending == (copy.node,)
        with pytest.raises(TaskNotFound, match="it was deleted"):
            await world.stat("n1", "report")

    in_cluster(test)


def test_a_copy_on_an_offline_node_is_named_for_one_deletion_only() -> None:
    """It is no copy of what is imported later under the same name."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n3", "report", SIZE)
        await world.kill("n3")
        for pending in (1, 0):
            await world.wait_converged(3)
            if not pending:
                await world.import_content("n0", "report", SIZE)
            assert len((await world.delete("n1", "report")).pending) == pending

    in_cluster(test, nodes=4)


def test_what_is_not_there_cannot_be_deleted() -> None:
    async def test(world: SimCluster) -> None:
        with pytest.raises(TaskNotFound):
            await world.delete("n0", "report")

    in_cluster(test)


def test_a_deleted_task_can_be_imported_anew() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.delete("n1", "report")
        await world.import_content("n2", "report", SIZE)
        await world.export("n0", "report")

    in_cluster(test)


def test_a_holder_that_was_away_drops_its_copy_when_it_is_back() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n3", "report")
        await world.kill("n3")
        await world.wait_converged(3)
        deleted = await world.delete("n1", "report")
        assert [copy.name for copy in deleted.copies if copy.dropped] == ["n0"]
        (away,) = (copy for copy in deleted.copies if not copy.dropped)
        assert (away.name, away.address) == ("n3", "10.0.0.4:7100")
        assert away.cause.startswith("offline since")
        await world.start("n3")
        await world.expect_eventually(
            "the copy is dropped", lambda: not world.node("n3").list_tasks(), within_s=60
        )

    in_cluster(test, nodes=4)


def test_a_copy_of_an_earlier_generation_goes_where_a_later_one_stands() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n3", "report")
        await world.kill("n3")
        await world.wait_converged(3)
        await world.delete("n1", "report")
        await world.import_content("n1", "report", SIZE)
        (later,) = world.node("n1").services.store.tasks()
        await world.start("n3")
        await world.expect_eventually(
            "the copy is dropped", lambda: not world.node("n3").list_tasks(), within_s=20
        )
        await world.export("n3", "report")
        (task,) = world.node("n3").services.store.tasks()
        assert task.generation == later.generation

    in_cluster(test, nodes=4)


def test_a_later_generation_outlives_the_loss_of_all_its_replicas() -> None:
    """They hear of the deletion of the earlier one first."""

    async def test(world: SimCluster) -> None:
        owner, replicas, (former, holder) = await world.locate_record("n0", "report")
        await world.import_content(former, "report", SIZE)
        await world.delete(former, "report")
        await world.import_content(holder, "report", SIZE)
        for name in (holder, owner, *replicas):
            await world.kill(name)
        for name in (owner, *replicas):
            world.wipe_disk(name)
            await world.start(name)
        await world.wait_converged(4)
        await trio.sleep(1)
        await world.start(holder)
        await world.wait_converged(5)
        await trio.sleep(10)  # Meanwhile the holder gives the record back.
        await world.export(owner, "report")

    in_cluster(test, nodes=5)


@pytest.mark.parametrize("image", ["with the first content", "with the deletion"])
def test_a_later_generation_outlives_an_old_image_of_its_replicas(image: str) -> None:
    """Two replicas come back with empty disks, and one with the record of what was deleted."""

    async def test(world: SimCluster) -> None:
        owner, replicas, (former, holder) = await world.locate_record("n0", "report")
        faults = FaultInjector(world)
        await world.import_content(former, "report", SIZE)
        async with trio.open_nursery() as nursery:
            if image == "with the deletion":
                await world.delete(former, "report")
            nursery.start_soon(faults.inject, OldSnapshot(node=owner, after_s=5.0))
            await trio.sleep(1)
            if image == "with the first content":
                await world.delete(former, "report")
            await world.import_content(holder, "report", SIZE)
            await trio.sleep(3.9)
            for name in replicas:
                await world.kill(name)
                world.wipe_disk(name)
            await trio.sleep(1)
            for name in replicas:
                await world.start(name)
        await world.wait_converged(5)
        await trio.sleep(10)
        await world.export(owner, "report", timeout_s=30)
        (task,) = world.node(holder).services.store.tasks()
        assert (await world.stat(former, "report")).publisher == node_id(world, holder), task

    in_cluster(test, nodes=5)


def test_a_node_that_was_away_asks_before_it_exports_its_copy() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        await world.export("n3", "report")
        await world.kill("n3")
        await world.wait_converged(3)
        await world.delete("n1", "report")
        await world.start("n3")
        assert world.node("n3").list_tasks(), "it cannot know yet"
        with pytest.raises(TaskNotFound, match="deleted"):
            await world.export("n3", "report")
        assert not world.node("n3").list_tasks()

    in_cluster(test, nodes=4)


def test_only_the_publisher_may_delete_where_the_policy_says_so() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        with pytest.raises(NotPermitted, match="publisher, n0"):
            await world.delete("n1", "report")
        assert await world.stat("n1", "report")
        await world.delete("n0", "report")

    in_cluster(test, write="publisher")


def test_a_copy_goes_also_after_its_linked_output_was_changed() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        disk = world.machines["n1"].disk
        disk.make_dirs(DATA_DIR)
        await world.run_on("n1", lambda node: node.export(exporting("report", "output", link=True)))
        with closing(disk.open(DATA_DIR / "output", "write")) as output:
            output.write_at(0, b"changed")
        await world.run_on("n1", lambda node: node.delete(forget("report", local=True)))
        assert not world.node("n1").list_tasks()

    in_cluster(test)


def test_the_last_complete_copy_is_dropped_only_by_force() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        with pytest.raises(NotPermitted, match="last complete copy"):
            await world.run_on("n0", lambda node: node.delete(forget("report", local=True)))
        await world.export("n1", "report")
        await world.run_on("n0", lambda node: node.delete(forget("report", local=True)))
        with pytest.raises(NotPermitted, match="last complete copy"):
            await world.run_on("n1", lambda node: node.delete(forget("report", local=True)))
        await world.run_on("n1", lambda node: node.delete(forget("report", local=True, force=True)))
        with pytest.raises(NodeUnreachable, match="no member holds one"):
            await world.run_on("n2", lambda node: node.stat(query("report")))

    in_cluster(test)


@pytest.mark.parametrize("policy", ["anyone", "publisher"])
def test_a_deletion_that_the_record_does_not_know_drops_nothing(policy: WritePolicy) -> None:
    """A member signs a manifest of its own making for the task, and its deletion."""

    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", SIZE)
        (before,) = world.node("n0").list_tasks()
        liar, genuine = world.node("n1").services, world.node("n0").services.store.tasks()[0].signed
        made_up = sign_manifest(
            msgspec.structs.replace(genuine.manifest, generation=2**50), liar.identity
        )
        stone = sign_tombstone(made_up, liar.identity, policy_number=0, deleted_at=0)
        message = DeleteCopyRequest(tombstone=stone.signed, manifest=stone.manifest.signed)
        with pytest.raises(NotPermitted, match="no deletion"):
            await liar.transport.request(world.node("n0").node_id, message, DeleteCopyResponse, 5.0)
        assert world.node("n0").list_tasks() == (before,)
        # Nor does a node that holds nothing of the task remember it.
        await liar.transport.request(world.node("n2").node_id, message, DeleteCopyResponse, 5.0)
        assert world.node("n2").services.store.dead_generation(genuine.task_id) == 0
        await world.export("n2", "report")

    in_cluster(test, write=policy)


@pytest.mark.parametrize("write", ["anyone", "publisher"])
def test_a_deletion_outlives_the_disks_of_all_its_schedulers(write: WritePolicy) -> None:
    """A node that deleted the task or had a copy remembers the deletion."""

    async def test(world: SimCluster) -> None:
        owner, replicas, (other, *_) = await world.locate_record("n0", "report")
        replicas = [owner, *replicas]
        await world.import_content(owner, "report", SIZE)
        await world.export(other, "report")
        faults = FaultInjector(world)
        async with trio.open_nursery() as nursery:
            for replica in replicas:
                nursery.start_soon(faults.inject, OldSnapshot(node=replica, after_s=5.0))
            await world.delete(owner, "report")
        await world.wait_converged(4)
        await trio.sleep(8.0)
        for name in world.running_names():
            with pytest.raises(TaskNotFound, match="it was deleted"):
                await world.stat(name, "report")
            assert world.node(name).list_tasks() == ()

    in_cluster(test, nodes=4, write=write)


def test_a_user_deletes_what_this_user_has_published_and_nothing_else() -> None:
    user = 1000

    async def put(world: SimCluster, data: bytes, by: int | None) -> None:
        path = world.machines["n0"].put_file("in", data)
        request = importing(path, "k", replace=True)._replace(user=by)
        await world.run_on("n0", lambda node: node.import_file(request))

    async def test(world: SimCluster) -> None:
        store, task_id = world.node("n0").services.store, derive_task_id("k", "")
        await put(world, b"of the user", user)
        store.remove(task_id, "deleted")  # as `gc` does
        await put(world, b"of the administrator", None)
        store.remove(task_id, "deleted")
        await put(world, b"of the administrator", user)
        with pytest.raises(NotPermitted, match="administrator"):
            await world.run_on("n0", lambda node: node.delete(forget("k", user=user)))
        await world.run_on("n0", lambda node: node.delete(forget("k")))
        await put(world, b"of the user", user)
        store.remove(task_id, "deleted")
        await world.run_on("n0", lambda node: node.delete(forget("k", user=user)))

    in_cluster(test, nodes=1)
