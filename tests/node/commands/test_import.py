"""Tests for `import`: validation, renewal, repair and crash recovery."""

import hashlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import PurePath
from typing import Any, NoReturn

import pytest
import trio
from blake3 import blake3

from gossipcache.errors import (
    Conflict,
    EntryNotFound,
    IntegrityError,
    NodeUnreachable,
    NotPermitted,
    TimedOut,
    UsageError,
)
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import BatchItemResult, ImportResult
from gossipcache.node.commands.import_ import EARLY_CHECK_THRESHOLD_BYTES
from gossipcache.protocol.index import compute_sha256_cid
from gossipcache.protocol.messages.records import WriteRecordsRequest
from gossipcache.requests import ImportRequest
from gossipcache.schedule.announcer import HEARTBEAT_INTERVAL_S
from sim.cluster.client import SimNode
from sim.cluster.machine import NodeKilled
from sim.storage.disk import SimDisk
from sim.storage.inodes import DirInode, FileInode
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SendRequest,
    SimCluster,
    claim_digest,
    get_stored_blob,
    intercept_requests,
    list_references,
    make_delete_request,
    make_export_request,
    make_import_request,
    node_id,
    query,
    read,
    read_content,
    run_in_cluster,
    wait_for_recovery,
)
from tests.node.helpers import get_content_path


def test_imported_task_is_immediately_visible_on_other_nodes() -> None:
    async def test(world: SimCluster) -> None:
        imported = await world.import_content("n0", "report", 3 * PIECE_BYTES + 1)
        found = await world.stat("n1", "report")
        assert imported.record_copies >= 2
        assert (found.size, found.pieces) == (3 * PIECE_BYTES + 1, 4)
        assert [holder.name for holder in found.holders] == ["n0"]
        assert found.publisher == world.node("n0").node_id.hex()
        assert not found.local.present

    run_in_cluster(test)


def test_cid_defaults_to_sha256_digest() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("file", b"content")
        imported = await world.run_on_node(
            "n0", lambda node: node.import_file(make_import_request(path, None))
        )
        assert imported.name == f"sha256:{hashlib.sha256(b'content').hexdigest()}"
        assert imported.digest == imported.name

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("digits", ["a" * 64, "A" * 64], ids=["lower", "upper"])
def test_import_stores_nothing_when_digest_cid_does_not_match(digits: str) -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("file", b"content")
        wrong = f"sha256:{digits}"
        with pytest.raises(IntegrityError, match=f"expected {wrong.lower()}"):
            await world.run_on_node(
                "n0", lambda node: node.import_file(make_import_request(path, wrong))
            )
        assert list_references(world, "n0") == []

    run_in_cluster(test)


@pytest.mark.slow
def test_import_of_same_content_adds_holder() -> None:
    async def test(world: SimCluster) -> None:
        first = await world.import_content("n0", "report", PIECE_BYTES)
        again = await world.import_content("n1", "report", PIECE_BYTES)
        assert not first.already_present
        assert again.already_present
        assert again.version == first.version
        found = await world.stat("n2", "report")
        assert sorted(holder.name for holder in found.holders) == ["n0", "n1"]

    run_in_cluster(test)


@pytest.mark.slow
def test_import_of_different_content_raises_conflict() -> None:
    async def test(world: SimCluster) -> None:
        first = await world.import_content("n0", "report", PIECE_BYTES)
        path = world.machines["n1"].write_user_file("other", b"something else")
        with pytest.raises(Conflict, match=r"\bn0\b"):
            await world.run_on_node(
                "n1", lambda node: node.import_file(make_import_request(path, "report"))
            )
        assert world.node("n1").services.store_lister.list_tasks() == ()
        assert (await world.stat("n1", "report")).digest == first.digest

    run_in_cluster(test)


def test_large_import_is_rejected_before_copying() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", PIECE_BYTES)
        path = world.machines["n1"].write_user_file("large", bytes(EARLY_CHECK_THRESHOLD_BYTES + 1))
        world.machines["n1"].disk.fail_next("read", count=1000)
        for wanted, error in (({}, Conflict), ({"replace": True}, NotPermitted)):
            request = make_import_request(path, "report", **wanted)
            with pytest.raises(error):
                await world.run_on_node("n1", partial(SimNode.import_file, request=request))

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
def test_import_accepts_stream() -> None:
    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield bytes(PIECE_BYTES)

    async def test(world: SimCluster) -> None:
        request = ImportRequest(path=None, cid="stream")
        imported = await world.run_on_node("n0", lambda node: node.import_file(request, chunks()))
        assert (imported.size, imported.pieces) == (3 * PIECE_BYTES, 3)

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, 1, PIECE_BYTES - 1, PIECE_BYTES, 3 * PIECE_BYTES])
def test_import_export_round_trip(size: int) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", size)
        exported = await world.export("n1", "report")
        assert exported.size == size

    run_in_cluster(test)


def test_import_of_missing_path_raises_usage_error() -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("file", b"").with_name("missing")
        with pytest.raises(UsageError, match=str(path)):
            await world.run_on_node(
                "n0", lambda node: node.import_file(make_import_request(path, "report"))
            )

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("killed_after_s", [0.001, 0.01, 0.02, 0.03, 0.04, 0.06, 0.1])
def test_import_is_atomic_when_node_is_killed(killed_after_s: float) -> None:
    async def test(world: SimCluster) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_import_until_killed, world)
            await trio.sleep(killed_after_s)
            await world.kill("n0")
        await world.start("n0")
        await wait_for_recovery(world, "n0")
        if world.node("n0").services.store_lister.list_tasks():
            await world.export("n1", "report")
        else:
            with pytest.raises(EntryNotFound):
                await world.stat("n0", "report")
            await world.import_content("n0", "report", PIECE_BYTES)

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.001, 0.01, 0.02, 0.03, 0.04, 0.06, 0.1])
def test_import_is_atomic_when_cancelled(after_s: float) -> None:
    async def test(world: SimCluster) -> None:
        with trio.move_on_after(after_s):
            await world.import_content("n0", "report", PIECE_BYTES)
        await wait_for_recovery(world, "n0")
        if world.node("n0").services.store_lister.list_tasks():
            await world.export("n1", "report")
        else:
            await world.import_content("n0", "report", PIECE_BYTES)

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_stream", [False, True])
def test_cancelled_import_leaks_no_files(is_stream: bool) -> None:
    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(3):
            await trio.sleep(0.001)
            yield b"x" * PIECE_BYTES

    async def test(world: SimCluster) -> None:
        disk, store = world.machines["n0"].disk, world.node("n0").services.store
        path = world.machines["n0"].write_user_file("in", b"x" * 3 * PIECE_BYTES)
        request = make_import_request(path, "k")
        open_files = disk.open_files
        for step in range(40):
            with trio.move_on_after(step * 0.0001):
                await world.node("n0").import_file(request, chunks() if is_stream else None)
            assert disk.open_files == open_files
        numbers = {blob.location.file_number for blob in store.catalog.iter_blobs()}
        assert set(store.files.list_numbers()) == numbers

    run_in_cluster(test)


OURS, THEIRS = b"mine" * PIECE_BYTES, b"others" * PIECE_BYTES


async def _do_nothing(_world: SimCluster) -> None:
    pass


async def _import_others(world: SimCluster) -> None:
    await _import_key(world, "n0", THEIRS)


async def _import_same(world: SimCluster) -> None:
    await _import_key(world, "n0", OURS)
    await trio.sleep(30)  # The other holders learn of the new dot with their next heartbeat.


async def _delete(world: SimCluster) -> None:
    await world.run_on_node("n0", lambda node: node.delete(make_delete_request("k")))


async def _delete_and_import_others(world: SimCluster) -> None:
    await _delete(world)
    await _import_others(world)


@pytest.mark.slow
@pytest.mark.parametrize("interruption", ["kill", "Ctrl-C"])
@pytest.mark.parametrize(
    ("is_written", "meanwhile", "expected"),
    [
        (False, _do_nothing, None),
        (False, _import_others, THEIRS),
        (False, _import_same, OURS),
        (True, _do_nothing, OURS),
        (True, _import_same, OURS),
        (True, _delete, None),
        (True, _delete_and_import_others, THEIRS),
    ],
)
def test_interrupted_import_is_recovered_from_current_record(
    is_written: bool,
    meanwhile: Callable[[SimCluster], Awaitable[None]],
    expected: bytes | None,
    interruption: str,
) -> None:
    async def test(world: SimCluster) -> None:
        async with trio.open_nursery() as nursery:
            _block_record_write(world, "n1", after=is_written, reached=(reached := trio.Event()))
            nursery.start_soon(_import_key_until_killed, world, "n1", OURS)
            await reached.wait()
            assert [item.is_pending for item in list_references(world, "n1")] == [True]
            if interruption == "kill":
                await world.kill("n1")
            nursery.cancel_scope.cancel()
        await meanwhile(world)
        if interruption == "kill":
            await world.start("n1")
        await wait_for_recovery(world, "n1")
        stored = world.node("n1").services.store.catalog.find_current(derive_task_id("k", ""))
        record = (
            await world.node("n1").services.records.read(derive_task_id("k", ""), timeout_s=10)
        ).record
        if stored is not None:
            assert record is not None
            assert record.manifest is not None
            assert stored.manifest_hash == record.manifest.hash
        for name in world.machines:
            if expected is None:
                with pytest.raises(EntryNotFound):
                    await _export_key(world, name)
            else:
                assert await _export_key(world, name) == expected

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_content_damaged", [False, True])
def test_interrupted_import_is_recovered_when_sidecar_is_corrupt(
    is_content_damaged: bool,
) -> None:
    async def test(world: SimCluster) -> None:
        async with trio.open_nursery() as nursery:
            _block_record_write(world, "n1", after=True, reached=(reached := trio.Event()))
            nursery.start_soon(_import_key_until_killed, world, "n1", OURS)
            await reached.wait()
            number = get_stored_blob(world, "n1", "k").location.file_number
            path = world.node("n1").services.store.files.get_path(number)
            await world.kill("n1")
            nursery.cancel_scope.cancel()
        damaged = [
            path.with_name(f"{path.name}.meta"),
            *([path] if is_content_damaged else []),
        ]
        for each in damaged:
            with closing(world.machines["n1"].disk.open(each, "write")) as file:
                file.write_at(0, b"rot")
        await world.start("n1")
        await wait_for_recovery(world, "n1")
        if is_content_damaged:
            with pytest.raises((IntegrityError, NodeUnreachable)):
                await _export_key(world, "n0")
            assert not any(
                task.complete for task in world.node("n1").services.store_lister.list_tasks()
            )
        else:
            assert await _export_key(world, "n0") == OURS

    run_in_cluster(test)


def _block_record_write(world: SimCluster, name: str, *, after: bool, reached: trio.Event) -> None:
    """Block the node's next import just before or after it writes its record."""
    records = world.node(name).services.records
    publish = records.publish

    async def stop(*args: Any, **options: Any) -> NoReturn:
        if after:
            await publish(*args, **options)
        reached.set()
        await trio.sleep_forever()
        raise AssertionError

    records.publish = stop  # type: ignore[method-assign]


async def _import_key(
    world: SimCluster, name: str, content: bytes, **options: object
) -> ImportResult:
    path = world.machines[name].write_user_file("in", content)
    request = make_import_request(path, "k", **options)
    return await world.run_on_node(name, partial(SimNode.import_file, request=request))


async def _import_key_until_killed(world: SimCluster, name: str, content: bytes) -> None:
    with suppress(NodeKilled):
        await _import_key(world, name, content)


async def _export_key(world: SimCluster, name: str, **options: object) -> bytes | None:
    """Export `k` on a node, and return the content."""
    world.machines[name].write_user_file("out", b"")
    request = make_export_request("k", "out", overwrite=True, **options)
    await world.run_on_node(name, lambda node: node.export(request))
    return read(world, name, "out")


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 100, PIECE_BYTES, 70 * PIECE_BYTES])
@pytest.mark.parametrize("in_batch", [False, True])
@pytest.mark.parametrize("damage", ["a byte", "the end", "the file"])
def test_reimport_repairs_corrupt_copy(size: int, in_batch: bool, damage: str) -> None:
    content = bytes(range(251)) * (size // 251) + bytes(size % 251)

    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("in", content)
        request = make_import_request(path, "k")

        async def run(node: SimNode) -> None:
            if in_batch:
                ended: list[BatchItemResult] = []
                await node.import_files([request], lambda _number, outcome: ended.append(outcome))
                assert isinstance(ended[0], ImportResult)
            else:
                await node.import_file(request)

        await world.run_on_node("n0", run)
        _corrupt(world, "n0", damage)
        await world.run_on_node("n0", run)
        assert await _export_key(world, "n0", local=True) == content
        assert await _export_key(world, "n1") == content

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("size", [100, 20 * PIECE_BYTES])
def test_power_loss_during_reimport_keeps_content(size: int) -> None:
    content = bytes(range(250)) * (size // 250 + 1)

    async def test(world: SimCluster) -> None:
        await _import_key(world, "n1", content)
        for step in range(12):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_import_key_until_killed, world, "n1", content)
                await trio.sleep(0.004 * 1.4**step)
                await world.kill("n1", power_loss=True)
            await world.start("n1")
            # The reference of the first import may still be pending on disk.
            await wait_for_recovery(world, "n1")
            assert await _export_key(world, "n1", local=True) == content

    run_in_cluster(test)


def _corrupt(world: SimCluster, name: str, damage: str) -> None:
    """Corrupt the content of `k` on a node's disk."""
    disk, path = world.machines[name].disk, get_content_path(world, name, "k")
    start = get_stored_blob(world, name, "k").location.pack_offset or 0
    with disk.suspend_faults():
        if damage == "the file":
            disk.remove(path)
            return
        with closing(disk.open(path, "write")) as file:
            if damage == "the end":
                file.truncate(start)
            else:
                byte = file.read_at(start, 1)[0]
                file.write_at(start, bytes([byte ^ 1]))


@pytest.mark.slow
def test_reimport_repairs_corrupt_directory() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_tree("n0", "k", {"a": b"content of a", "b/c": b"content of c"})
        _corrupt(world, "n0", "a byte")
        again = make_import_request(DATA_DIR / "import-tree", "k")
        await world.run_on_node("n0", lambda node: node.import_file(again))
        await world.export("n1", "k")

    run_in_cluster(test)


@pytest.mark.slow
def test_reimport_repairs_copy_when_linked_file_was_edited() -> None:
    async def test(world: SimCluster) -> None:
        machine = world.machines["n0"]
        linked = machine.write_user_file("linked", OURS)
        request = make_import_request(linked, "k", link=True)
        await world.run_on_node("n0", lambda node: node.import_file(request))
        with machine.disk.suspend_faults(), closing(machine.disk.open(linked, "write")) as file:
            file.write_at(0, b"edit")
        await _import_key(world, "n0", OURS)
        assert await _export_key(world, "n0", local=True) == OURS
        assert machine.read_file(linked) == b"edit" + OURS[4:]

    run_in_cluster(test)


@pytest.mark.slow
def test_reimport_switches_between_link_and_copy() -> None:
    async def test(world: SimCluster) -> None:
        for link in (False, True, False):
            await _import_key(world, "n0", OURS, link=link)
            blob = get_stored_blob(world, "n0", "k")
            assert (blob.link is not None, blob.disk_bytes == 0) == (link, link)

    run_in_cluster(test)


@pytest.mark.slow
def test_reimport_can_pin_but_never_unpins() -> None:
    async def test(world: SimCluster) -> None:
        for pin, is_pinned in ((False, False), (True, True), (False, True)):
            await _import_key(world, "n0", OURS, pin=pin)
            assert [
                task.pinned for task in world.node("n0").services.store_lister.list_tasks()
            ] == [is_pinned]

    run_in_cluster(test)


async def _sleep_and_gc(world: SimCluster, seconds: float) -> None:
    await trio.sleep(seconds)
    for name in world.running_names():
        await world.run_on_node(
            name, lambda node: node.services.sweeper.sweep_and_collect_garbage(dry_run=False)
        )


@pytest.mark.slow
@pytest.mark.parametrize("again_on", ["n0", "n1"])
@pytest.mark.parametrize(
    ("first_s", "second_s", "lives_s"), [(5, None, None), (5, 50, 50), (50, 5, 50), (None, 5, None)]
)
def test_longest_ttl_of_all_imports_applies(
    again_on: str, first_s: float | None, second_s: float | None, lives_s: float | None
) -> None:
    async def test(world: SimCluster) -> None:
        first = await _import_key(world, "n0", OURS, ttl_s=first_s)
        second = await _import_key(world, again_on, OURS, ttl_s=second_s)
        assert second.already_present
        assert second.version == first.version
        await _sleep_and_gc(world, 20)
        for name in world.machines:
            assert await _export_key(world, name) == OURS
        found = await world.run_on_node("n0", lambda node: node.stat(query("k"), local=True))
        assert found.expires_at == second.expires_at
        assert (second.expires_at is None) == (lives_s is None)
        if lives_s is not None:
            await _sleep_and_gc(world, lives_s)
            for name in world.machines:
                assert list_references(world, name) == []
                with pytest.raises(EntryNotFound):
                    await _export_key(world, name)

    run_in_cluster(test)


@pytest.mark.slow
def test_ttl_extension_reaches_other_holders() -> None:
    async def test(world: SimCluster) -> None:
        await _import_key(world, "n0", OURS, ttl_s=20)
        second = await _import_key(world, "n1", OURS, ttl_s=100)
        await trio.sleep(HEARTBEAT_INTERVAL_S + 1)  # The next heartbeat brings the notice.
        (task,) = world.node("n0").services.store_lister.list_tasks()
        assert task.expires_at == second.expires_at

    run_in_cluster(test)


@pytest.mark.slow
def test_holder_checks_record_before_removing_expired_copy() -> None:
    async def test(world: SimCluster) -> None:
        await _import_key(world, "n1", OURS, ttl_s=20)
        await world.kill("n1")
        await _import_key(world, "n0", OURS)
        await world.start("n1")
        await world.wait_converged(3)
        await _sleep_and_gc(world, 30)
        assert await _export_key(world, "n1", local=True) == OURS
        await world.kill("n0")
        assert await _export_key(world, "n2") == OURS

    run_in_cluster(test)


@pytest.mark.slow
@pytest.mark.parametrize("again_on", ["n0", "n1"])
def test_reimport_raises_copy_count(again_on: str) -> None:
    async def test(world: SimCluster) -> None:
        await _import_key(world, "n0", OURS)
        await _import_key(world, again_on, OURS, copies=3)

        def copies() -> int:
            return sum(
                bool(world.node(name).services.store_lister.list_tasks())
                for name in world.running_names()
            )

        await world.expect_eventually("there are three copies", lambda: copies() == 3, 10)

    run_in_cluster(test)


@pytest.mark.slow
def test_renewed_task_can_be_deleted_and_imported_again() -> None:
    async def test(world: SimCluster) -> None:
        await _import_key(world, "n0", OURS, ttl_s=60)
        await _import_key(world, "n1", OURS, ttl_s=100, copies=2)
        await _delete(world)
        with pytest.raises(EntryNotFound):
            await _export_key(world, "n1")
        await _import_key(world, "n1", THEIRS)
        assert await _export_key(world, "n0") == THEIRS

    run_in_cluster(test)


async def _import_until_killed(world: SimCluster) -> None:
    with suppress(NodeKilled):
        await world.import_content("n0", "report", PIECE_BYTES)


def test_import_detects_record_with_forged_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another node has published different content under our content's digest."""
    right = random.Random(1).randbytes(5 * PIECE_BYTES)

    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("wrong", bytes(len(right)))
        with monkeypatch.context() as patched:
            claim_digest(patched, f"blake3:{blake3(right).hexdigest()}")
            await world.run_on_node(
                "n0", lambda node: node.import_file(make_import_request(path, "model"))
            )
        mine = world.machines["n1"].write_user_file("right", right)
        with pytest.raises(IntegrityError, match=f"cluster revoke {node_id(world, 'n0')}"):
            await world.run_on_node(
                "n1", lambda node: node.import_file(make_import_request(mine, "model"))
            )
        assert list_references(world, "n1") == []

    run_in_cluster(test)


@pytest.fixture
def syncs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the syncs of all simulated disks, counting concurrent ones once."""
    found: list[str] = []
    sync, sync_all = SimDisk.sync, SimDisk.sync_all

    def synced(disk: SimDisk, inode: FileInode | DirInode) -> None:
        found.append("one")
        sync(disk, inode)

    def synced_all(disk: SimDisk, paths: Iterable[PurePath]) -> None:
        before = len(found)
        sync_all(disk, paths)
        found[before:] = ["many"]

    monkeypatch.setattr(SimDisk, "sync", synced)
    monkeypatch.setattr(SimDisk, "sync_all", synced_all)
    return found


@pytest.mark.parametrize("size", [0, 10, 3 * PIECE_BYTES])
@pytest.mark.parametrize("link", [False, True])
def test_import_needs_at_most_three_sequential_syncs(
    syncs: list[str], size: int, link: bool
) -> None:
    """The content and its reference share one, and the record needs two."""

    async def test(world: SimCluster) -> None:
        request = make_import_request(
            world.machines["n0"].write_user_file("in", bytes(size)), "k", link=link
        )
        for _ in range(2):  # The second import finds the content already stored.
            syncs.clear()
            await world.run_on_node("n0", lambda node: node.import_file(request))
            assert len(syncs) <= 3

    run_in_cluster(test, nodes=1)


def test_batch_import_needs_no_more_syncs_than_single_import(syncs: list[str]) -> None:
    async def test(world: SimCluster) -> None:
        paths = [world.machines["n0"].write_user_file(f"in {one}", bytes(one)) for one in range(20)]
        requests = [make_import_request(path, path.name) for path in paths]
        found: dict[int, BatchItemResult] = {}
        syncs.clear()
        await world.run_on_node("n0", lambda node: node.import_files(requests, found.__setitem__))
        assert len(syncs) <= 3
        assert all(isinstance(outcome, ImportResult) for outcome in found.values())

    run_in_cluster(test, nodes=1)


def test_concurrent_reimports_raise_both_guarantees() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", 100, ttl_s=100.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(world.import_content, "n0", "report", 100))
            nursery.start_soon(
                partial(world.import_content, "n1", "report", 100, ttl_s=100.0, copies=2)
            )
        manifest = (await world.node("n0").resolve(query("report"))).manifest
        assert (manifest.expires_at, manifest.copies) == (None, 2)

    run_in_cluster(test, nodes=2)


def test_peer_reimports_digest_name_of_another_member_unless_it_needs_longer_ttl() -> None:
    async def test(world: SimCluster) -> None:
        cid = compute_sha256_cid(b"layer")
        reimport = partial(world.import_content, "n1", cid, 0, content=b"layer")
        first = await world.import_content("n0", cid, 0, content=b"layer", ttl_s=100.0)
        assert (await reimport(ttl_s=50.0, copies=2)).expires_at == first.expires_at
        assert (await reimport(retention="cache")).expires_at == first.expires_at
        with pytest.raises(NotPermitted):
            await reimport(ttl_s=1000.0)

    run_in_cluster(test, nodes=1, peers=1, prefixes=["own/"])


def test_concurrent_imports_of_same_content_agree_on_one_publisher() -> None:
    async def import_on(world: SimCluster, name: str) -> None:
        results.append(await world.import_content(name, "report", 100))

    async def test(world: SimCluster) -> None:
        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1"):
                nursery.start_soon(import_on, world, name)

    results: list[ImportResult] = []
    run_in_cluster(test, nodes=2)
    assert sorted(result.already_present for result in results) == [False, True]
    assert len({(result.publisher, result.version) for result in results}) == 1


@pytest.mark.slow
def test_import_keeps_content_when_its_write_arrives_after_timeout() -> None:
    delayed: list[SendRequest] = []

    async def delay(_target: str, _request: object, send: SendRequest) -> None:
        delayed.append(send)
        await trio.sleep_forever()

    async def test(world: SimCluster) -> None:
        with intercept_requests(world, "n1", WriteRecordsRequest, delay), pytest.raises(TimedOut):
            await world.import_content("n1", "report", 0, content=b"only copy")
        await trio.sleep(5.0)
        await delayed[0]()
        await wait_for_recovery(world, "n1")
        assert await read_content(world, "n0", "report") == b"only copy"

    run_in_cluster(test, nodes=1, peers=1, prefixes=["report"])
