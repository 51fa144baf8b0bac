"""`import`: what is refused, what is stored, and what a crash leaves."""

from __future__ import annotations

import hashlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from pathlib import PurePath
from typing import Any

import pytest
import trio
from blake3 import blake3

from gossipcache.dht.records.client import PublishResult
from gossipcache.errors import Conflict, IntegrityError, NotPermitted, TaskNotFound, UsageError
from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import BatchItemResult, ImportResult
from gossipcache.node.commands.import_ import MAX_COPIED_BYTES, piece_size
from gossipcache.requests import ImportRequest
from gossipcache.transfer.files.ingest import IngestResult
from sim.cluster.client import SimNode
from sim.cluster.machine import NodeKilled
from sim.storage.disk import SimDisk
from sim.storage.inodes import DirInode, FileInode
from tests.node.harness import (
    DATA_DIR,
    PIECE_BYTES,
    SimCluster,
    make_delete_request,
    make_export_request,
    make_import_request,
    query,
    read,
    run_in_cluster,
)


@pytest.mark.parametrize(
    ("size", "times"),
    [(0, 1), (2**31 - 1, 1), (2**31, 2), (2**36 - 1, 2), (2**36, 4), (2**50, 4)],
)
def test_piece_size_grows_with_content_size(size: int, times: int) -> None:
    assert piece_size(TransferConfig(piece_size_bytes=1000), size) == times * 1000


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
        assert imported.cid == f"sha256:{hashlib.sha256(b'content').hexdigest()}"
        assert imported.digest == imported.cid

    run_in_cluster(test)


@pytest.mark.parametrize(
    "digits",
    ["0" * 64, hashlib.sha256(b"content").hexdigest().upper(), "ed70", ""],
    ids=["other", "capitals", "cut", "none"],
)
def test_import_stores_nothing_when_digest_cid_does_not_match(digits: str) -> None:
    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("file", b"content")
        wrong = f"sha256:{digits}"
        with pytest.raises(IntegrityError, match=f"expected {wrong}"):
            await world.run_on_node(
                "n0", lambda node: node.import_file(make_import_request(path, wrong))
            )
        assert world.node("n0").services.store.tasks(unpublished=True) == []

    run_in_cluster(test)


def test_import_of_same_content_adds_holder() -> None:
    async def test(world: SimCluster) -> None:
        first = await world.import_content("n0", "report", PIECE_BYTES)
        again = await world.import_content("n1", "report", PIECE_BYTES)
        assert not first.already_present
        assert again.already_present
        assert again.publisher == first.publisher
        found = await world.stat("n2", "report")
        assert sorted(holder.name for holder in found.holders) == ["n0", "n1"]

    run_in_cluster(test)


def test_import_of_different_content_raises_conflict() -> None:
    async def test(world: SimCluster) -> None:
        first = await world.import_content("n0", "report", PIECE_BYTES)
        path = world.machines["n1"].write_user_file("other", b"something else")
        with pytest.raises(Conflict, match=r"already exists .* by n0"):
            await world.run_on_node(
                "n1", lambda node: node.import_file(make_import_request(path, "report"))
            )
        assert world.node("n1").list_tasks() == ()
        assert (await world.stat("n1", "report")).digest == first.digest

    run_in_cluster(test)


def test_large_import_is_rejected_before_copying(monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "report", PIECE_BYTES)
        path = world.machines["n1"].write_user_file("large", bytes(MAX_COPIED_BYTES + 1))
        monkeypatch.setattr("gossipcache.node.commands.import_._ingest", None)
        for wanted, error in (({}, Conflict), ({"replace": True}, NotPermitted)):
            request = make_import_request(path, "report", **wanted)
            with pytest.raises(error):
                await world.run_on_node("n1", partial(SimNode.import_file, request=request))

    run_in_cluster(test, write="publisher")


def test_import_accepts_stream() -> None:
    async def chunks() -> AsyncIterator[bytes]:
        for _ in range(3):
            yield bytes(PIECE_BYTES)

    async def test(world: SimCluster) -> None:
        request = ImportRequest(path=None, cid="stream")
        imported = await world.run_on_node("n0", lambda node: node.import_file(request, chunks()))
        assert (imported.size, imported.pieces) == (3 * PIECE_BYTES, 3)

    run_in_cluster(test)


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
        with pytest.raises(UsageError, match="does not exist"):
            await world.run_on_node(
                "n0", lambda node: node.import_file(make_import_request(path, "report"))
            )

    run_in_cluster(test)


@pytest.mark.parametrize("killed_after_s", [0.001, 0.01, 0.02, 0.03, 0.04, 0.06, 0.1])
def test_import_is_atomic_when_node_is_killed(killed_after_s: float) -> None:
    async def test(world: SimCluster) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_import_until_killed, world)
            await trio.sleep(killed_after_s)
            await world.kill("n0")
        await world.start("n0")
        await world.expect_eventually(
            "the import is settled", lambda: _unpublished(world) == 0, within_s=60
        )
        if world.node("n0").list_tasks():
            await world.export("n1", "report")
        else:
            with pytest.raises(TaskNotFound):
                await world.stat("n0", "report")
            await world.import_content("n0", "report", PIECE_BYTES)

    run_in_cluster(test)


@pytest.mark.parametrize("after_s", [0.001, 0.01, 0.02, 0.03, 0.04, 0.06, 0.1])
def test_import_is_atomic_when_cancelled(after_s: float) -> None:
    async def test(world: SimCluster) -> None:
        with trio.move_on_after(after_s):
            await world.import_content("n0", "report", PIECE_BYTES)
        await world.expect_eventually(
            "the import is settled", lambda: _unpublished(world) == 0, within_s=60
        )
        if world.node("n0").list_tasks():
            await world.export("n1", "report")
        else:
            await world.import_content("n0", "report", PIECE_BYTES)

    run_in_cluster(test)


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
        numbers = {task.place.file for task in store.tasks(unpublished=True)}
        assert set(store.files.numbers()) == numbers

    run_in_cluster(test)


MINE, OTHERS = b"mine" * PIECE_BYTES, b"others" * PIECE_BYTES


async def _nothing(_world: SimCluster) -> None:
    pass


async def _import_others(world: SimCluster) -> None:
    await _put(world, "n0", OTHERS)


async def _import_same(world: SimCluster) -> None:
    await _put(world, "n0", MINE)


async def _delete(world: SimCluster) -> None:
    await world.run_on_node("n0", lambda node: node.delete(make_delete_request("k")))


async def _delete_and_import_others(world: SimCluster) -> None:
    await _delete(world)
    await _import_others(world)


@pytest.mark.parametrize("ends_by", ["kill", "Ctrl-C"])
@pytest.mark.parametrize(
    ("is_written", "meanwhile", "stands"),
    [
        (False, _nothing, None),
        (False, _import_others, OTHERS),
        (False, _import_same, MINE),
        (True, _nothing, MINE),
        (True, _import_same, MINE),
        (True, _delete, None),
        (True, _delete_and_import_others, OTHERS),
    ],
)
def test_interrupted_import_is_recovered_from_current_record(
    is_written: bool,
    meanwhile: Callable[[SimCluster], Awaitable[None]],
    stands: bytes | None,
    ends_by: str,
) -> None:
    async def test(world: SimCluster) -> None:
        async with trio.open_nursery() as nursery:
            _stop_at_the_write(world, "n1", after=is_written, reached=(reached := trio.Event()))
            nursery.start_soon(_put_until_killed, world, "n1", MINE)
            await reached.wait()
            assert _unpublished(world, "n1") == 1
            if ends_by == "kill":
                await world.kill("n1")
            nursery.cancel_scope.cancel()
        await meanwhile(world)
        if ends_by == "kill":
            await world.start("n1")
        await world.expect_eventually("it is settled", lambda: not _unpublished(world, "n1"), 60.0)
        stored = world.node("n1").services.store.find(derive_task_id("k", ""))
        record = await world.node("n1").services.records.read(derive_task_id("k", ""), timeout_s=10)
        if stored is not None:
            assert record is not None
            assert record.manifest is not None
            assert stored.manifest_name == record.manifest.hash
        for name in world.machines:
            if stands is None:
                with pytest.raises(TaskNotFound):
                    await _get(world, name)
            else:
                assert await _get(world, name) == stands

    run_in_cluster(test)


@pytest.mark.parametrize("is_content_damaged", [False, True])
def test_interrupted_import_is_recovered_when_sidecar_is_corrupt(
    is_content_damaged: bool,
) -> None:
    async def test(world: SimCluster) -> None:
        async with trio.open_nursery() as nursery:
            _stop_at_the_write(world, "n1", after=True, reached=(reached := trio.Event()))
            nursery.start_soon(_put_until_killed, world, "n1", MINE)
            await reached.wait()
            path = world.node("n1").services.store.data_path(derive_task_id("k", ""))
            await world.kill("n1")
            nursery.cancel_scope.cancel()
        damaged = [
            path.with_name(f"{path.name}.manifests"),
            *([path] if is_content_damaged else []),
        ]
        for each in damaged:
            with closing(world.machines["n1"].disk.open(each, "write")) as file:
                file.write_at(0, b"rot")
        await world.start("n1")
        await world.expect_eventually("it is settled", lambda: not _unpublished(world, "n1"), 60.0)
        if is_content_damaged:
            assert not world.node("n1").list_tasks()
        else:
            assert await _get(world, "n0") == MINE

    run_in_cluster(test)


def _stop_at_the_write(world: SimCluster, name: str, *, after: bool, reached: trio.Event) -> None:
    """The next import on the node stops right before or after its record is written."""
    records = world.node(name).services.records
    publish = records.publish

    async def stop(*args: Any, **options: Any) -> PublishResult:
        if after:
            await publish(*args, **options)
        reached.set()
        await trio.sleep_forever()
        raise AssertionError

    records.publish = stop  # type: ignore[method-assign]


async def _put(world: SimCluster, name: str, content: bytes, **options: object) -> ImportResult:
    """Imports `content` as `k`."""
    path = world.machines[name].write_user_file("in", content)
    request = make_import_request(path, "k", **options)
    return await world.run_on_node(name, partial(SimNode.import_file, request=request))


async def _put_until_killed(world: SimCluster, name: str, content: bytes) -> None:
    with suppress(NodeKilled):
        await _put(world, name, content)


async def _get(world: SimCluster, name: str, **options: object) -> bytes | None:
    """What an export of `k` on a node writes."""
    world.machines[name].write_user_file("out", b"")
    request = make_export_request("k", "out", overwrite=True, **options)
    await world.run_on_node(name, lambda node: node.export(request))
    return read(world, name, "out")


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
        _damage(world, "n0", damage)
        await world.run_on_node("n0", run)
        assert await _get(world, "n0", local=True) == content
        assert await _get(world, "n1") == content

    run_in_cluster(test)


@pytest.mark.parametrize("size", [100, 20 * PIECE_BYTES])
def test_power_loss_during_reimport_keeps_content(size: int) -> None:
    content = bytes(range(250)) * (size // 250 + 1)

    async def test(world: SimCluster) -> None:
        await _put(world, "n1", content)
        for step in range(12):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_put_until_killed, world, "n1", content)
                await trio.sleep(0.004 * 1.4**step)
                await world.kill("n1", power_loss=True)
            await world.start("n1")
            # The disk can have lost the note that the first import was published.
            await world.expect_eventually(
                "it is settled", lambda: not _unpublished(world, "n1"), 60.0
            )
            assert await _get(world, "n1", local=True) == content

    run_in_cluster(test)


def _damage(world: SimCluster, name: str, damage: str) -> None:
    """Damages the content of `k` behind the node's back."""
    store, disk = world.node(name).services.store, world.machines[name].disk
    stored = store.require(derive_task_id("k", ""))
    path = store.data_path(stored.task_id)
    with disk.suspend_faults():
        if damage == "the file":
            disk.remove(path)
            return
        with closing(disk.open(path, "write")) as file:
            if damage == "the end":
                file.truncate(stored.start)
            else:
                byte = file.read_at(stored.start, 1)[0]
                file.write_at(stored.start, bytes([byte ^ 1]))


def test_reimport_repairs_corrupt_directory() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_tree("n0", "k", {"a": b"content of a", "b/c": b"content of c"})
        _damage(world, "n0", "a byte")
        again = make_import_request(DATA_DIR / "import-tree", "k")
        await world.run_on_node("n0", lambda node: node.import_file(again))
        await world.export("n1", "k")

    run_in_cluster(test)


def test_reimport_repairs_copy_when_linked_file_was_edited() -> None:
    async def test(world: SimCluster) -> None:
        machine = world.machines["n0"]
        linked = machine.write_user_file("linked", MINE)
        request = make_import_request(linked, "k", link=True)
        await world.run_on_node("n0", lambda node: node.import_file(request))
        with machine.disk.suspend_faults(), closing(machine.disk.open(linked, "write")) as file:
            file.write_at(0, b"edit")
        await _put(world, "n0", MINE)
        assert await _get(world, "n0", local=True) == MINE
        assert machine.read_file(linked) == b"edit" + MINE[4:]

    run_in_cluster(test)


def test_reimport_switches_between_link_and_copy() -> None:
    async def test(world: SimCluster) -> None:
        store = world.node("n0").services.store
        for link in (False, True, False):
            await _put(world, "n0", MINE, link=link)
            stored = store.require(derive_task_id("k", ""))
            assert (stored.linked is not None, stored.disk_bytes == 0) == (link, link)

    run_in_cluster(test)


def test_import_does_not_link_file_of_unprivileged_user() -> None:
    async def test(world: SimCluster) -> None:
        linked = world.machines["n0"].write_user_file("linked", MINE)
        request = make_import_request(linked, "k", link=True)._replace(user=1000)
        result = await world.run_on_node("n0", lambda node: node.import_file(request))
        assert result.method != "link"

    run_in_cluster(test)


def test_reimport_can_pin_but_never_unpins() -> None:
    async def test(world: SimCluster) -> None:
        for pin, is_pinned in ((False, False), (True, True), (False, True)):
            await _put(world, "n0", MINE, pin=pin)
            assert [task.pinned for task in world.node("n0").list_tasks()] == [is_pinned]

    run_in_cluster(test)


async def _wait_and_collect(world: SimCluster, seconds: float) -> None:
    """Lets time pass, and has each node evict what may go."""
    await trio.sleep(seconds)
    for name in world.running_names():
        await world.run_on_node(name, lambda node: node.gc(dry_run=False))


@pytest.mark.parametrize("again_on", ["n0", "n1"])
@pytest.mark.parametrize(
    ("first_s", "second_s", "lives_s"), [(5, None, None), (5, 50, 50), (50, 5, 50), (None, 5, None)]
)
def test_longest_ttl_of_all_imports_applies(
    again_on: str, first_s: float | None, second_s: float | None, lives_s: float | None
) -> None:
    async def test(world: SimCluster) -> None:
        first = await _put(world, "n0", MINE, ttl_s=first_s)
        second = await _put(world, again_on, MINE, ttl_s=second_s)
        assert second.already_present
        assert second.publisher == first.publisher
        await _wait_and_collect(world, 20)
        for name in world.machines:
            assert await _get(world, name) == MINE
        found = await world.run_on_node("n0", lambda node: node.stat(query("k"), local=True))
        assert found.expires_at == second.expires_at
        assert (second.expires_at is None) == (lives_s is None)
        if lives_s is not None:
            await _wait_and_collect(world, lives_s)
            for name in world.machines:
                assert world.node(name).services.store.tasks() == []
                with pytest.raises(TaskNotFound):
                    await _get(world, name)

    run_in_cluster(test)


def test_ttl_extension_reaches_other_holders_promptly() -> None:
    async def test(world: SimCluster) -> None:
        await _put(world, "n0", MINE, ttl_s=20)
        second = await _put(world, "n1", MINE, ttl_s=100)
        await trio.sleep(1)
        (task,) = world.node("n0").list_tasks()
        assert task.expires_at == second.expires_at

    run_in_cluster(test)


def test_holder_checks_record_before_removing_expired_copy() -> None:
    async def test(world: SimCluster) -> None:
        await _put(world, "n1", MINE, ttl_s=20)
        await world.kill("n1")
        await _put(world, "n0", MINE)
        await world.start("n1")
        await world.wait_converged(3)
        await _wait_and_collect(world, 30)
        assert await _get(world, "n1", local=True) == MINE
        await world.kill("n0")
        assert await _get(world, "n2") == MINE

    run_in_cluster(test)


@pytest.mark.parametrize("again_on", ["n0", "n1"])
def test_reimport_raises_copy_count(again_on: str) -> None:
    async def test(world: SimCluster) -> None:
        await _put(world, "n0", MINE)
        await _put(world, again_on, MINE, copies=3)

        def copies() -> int:
            return sum(bool(world.node(name).list_tasks()) for name in world.running_names())

        await world.expect_eventually("there are three copies", lambda: copies() == 3, 10)

    run_in_cluster(test)


def test_renewed_task_can_be_deleted_and_imported_again() -> None:
    async def test(world: SimCluster) -> None:
        await _put(world, "n0", MINE, ttl_s=60)
        await _put(world, "n1", MINE, ttl_s=100, copies=2)
        await _delete(world)
        with pytest.raises(TaskNotFound):
            await _get(world, "n1")
        await _put(world, "n1", OTHERS)
        assert await _get(world, "n0") == OTHERS

    run_in_cluster(test)


async def _import_until_killed(world: SimCluster) -> None:
    with suppress(NodeKilled):
        await world.import_content("n0", "report", PIECE_BYTES)


def _unpublished(world: SimCluster, name: str = "n0") -> int:
    tasks = world.node(name).services.store.tasks(unpublished=True)
    return sum(not task.published for task in tasks)


def test_import_detects_record_with_forged_digest(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another publisher named the digest of this content, and gave other pieces."""
    right = random.Random(1).randbytes(5 * PIECE_BYTES)

    async def test(world: SimCluster) -> None:
        path = world.machines["n0"].write_user_file("wrong", bytes(len(right)))
        with monkeypatch.context() as lying:
            lying.setattr(IngestResult, "digest", f"blake3:{blake3(right).hexdigest()}")
            await world.run_on_node(
                "n0", lambda node: node.import_file(make_import_request(path, "model"))
            )
        mine = world.machines["n1"].write_user_file("right", right)
        with pytest.raises(IntegrityError, match="forged manifest"):
            await world.run_on_node(
                "n1", lambda node: node.import_file(make_import_request(mine, "model"))
            )
        assert world.node("n1").services.store.tasks() == []

    run_in_cluster(test)


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """What the simulated disks waited for. Syncs that run at the same moment are one wait."""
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
    waits: list[str], size: int, link: bool
) -> None:
    """One for the content and its entry, two for the record."""

    async def test(world: SimCluster) -> None:
        request = make_import_request(
            world.machines["n0"].write_user_file("in", bytes(size)), "k", link=link
        )
        for _ in range(2):  # the second import replaces a copy of the same content
            waits.clear()
            await world.run_on_node("n0", lambda node: node.import_file(request))
            assert len(waits) <= 3

    run_in_cluster(test, nodes=1)


def test_batch_import_needs_no_more_syncs_than_single_import(waits: list[str]) -> None:
    async def test(world: SimCluster) -> None:
        paths = [world.machines["n0"].write_user_file(f"in {one}", bytes(one)) for one in range(20)]
        requests = [make_import_request(path, path.name) for path in paths]
        found: dict[int, BatchItemResult] = {}
        waits.clear()
        await world.run_on_node("n0", lambda node: node.import_files(requests, found.__setitem__))
        assert len(waits) <= 3
        assert all(isinstance(outcome, ImportResult) for outcome in found.values())

    run_in_cluster(test, nodes=1)
