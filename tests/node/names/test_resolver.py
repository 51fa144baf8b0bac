"""Tests for which content a name resolves to."""

import pytest
import trio
from msgspec.structs import replace

from gossipcache.dht.records.mutations import TOMBSTONE_RETENTION_S
from gossipcache.dht.records.server import PURGE_DELAY_S
from gossipcache.errors import EntryNotFound, QuorumLost, TimedOut
from gossipcache.model.config import StoreConfig
from gossipcache.model.warnings import NO_QUORUM_WARNING
from gossipcache.protocol.index import compute_sha256_cid
from sim.network.impairment import Impairment
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    make_delete_request,
    make_export_request,
    query,
    read,
    read_content,
    run_in_cluster,
)
from tests.node.helpers import export_content, import_latest, make_content

CONTENT = b"layer"
DIGEST = compute_sha256_cid(CONTENT)


def test_consistent_read_of_cached_name_fails_when_no_scheduler_responds() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", CONTENT)
        await export_content(world, "n1")
        await world.kill("n0")
        with pytest.raises(TimedOut) as raised:
            await read_content(world, "n1", "latest", consistent=True)
        assert raised.value.code == TimedOut.code

    run_in_cluster(test, nodes=1, peers=1)


@pytest.mark.slow
def test_read_does_not_report_name_as_missing_when_all_its_replicas_are_offline() -> None:
    async def test(world: SimCluster) -> None:
        owner, replicas, (survivor,) = await world.find_record_replicas("n0", "latest")
        await import_latest(world, owner, CONTENT)
        for name in (owner, *replicas):
            await world.kill(name)
        await world.wait_converged(1)
        await trio.sleep(30.0)
        with pytest.raises(QuorumLost):
            await read_content(world, survivor, "latest")

    run_in_cluster(test, nodes=4)


def test_read_of_cached_digest_name_fails_once_it_has_expired() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", DIGEST, 0, content=CONTENT, ttl_s=5.0)
        await trio.sleep(10.0)
        with pytest.raises(EntryNotFound):
            await read_content(world, "n0", DIGEST)

    run_in_cluster(test, nodes=1, store=StoreConfig(gc_interval_s=1e6))


@pytest.mark.slow
def test_read_of_cached_digest_name_warns_when_quorum_is_lost() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", DIGEST, 0, content=CONTENT)
        await world.kill("n1")
        await trio.sleep(30.0)
        assert NO_QUORUM_WARNING in (await world.export("n0", DIGEST)).warnings

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_read_continues_with_resolved_blob_until_name_is_deleted() -> None:
    async def test(world: SimCluster) -> None:
        blob_ids = []
        for number in range(4):
            await import_latest(world, "n0", make_content(number))
            blob_ids.append((await world.node("n1").resolve(query("latest"))).blob_id.hex())
        assert await read_content(world, "n1", "latest", blob_id=blob_ids[0]) == make_content(0)
        await world.node("n0").delete(make_delete_request("latest"))
        with pytest.raises(EntryNotFound):
            await world.node("n1").resolve(query("latest", blob_id=blob_ids[1]))

    run_in_cluster(test, nodes=2)


def test_read_does_not_fall_back_to_expired_copy_when_no_scheduler_responds() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", CONTENT, ttl_s=5.0)
        await export_content(world, "n1")
        await trio.sleep(10.0)
        await world.import_content("n1", "other", 1)  # The scheduler confirms the time.
        await world.kill("n0")
        with pytest.raises(TimedOut):
            await read_content(world, "n1", "latest")

    run_in_cluster(test, nodes=1, peers=1, prefixes=["other"])


@pytest.mark.slow
def test_consistent_read_does_not_report_name_as_missing_when_quorum_is_lost() -> None:
    async def test(world: SimCluster) -> None:
        await world.kill("n1")
        await trio.sleep(30.0)
        with pytest.raises(QuorumLost):
            await read_content(world, "n0", "absent", consistent=True)

    run_in_cluster(test, nodes=2)


def test_read_of_cached_digest_name_fails_when_it_was_deleted_while_offline() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", DIGEST, 0, content=CONTENT)
        await world.export("n1", DIGEST, sync=True)
        await world.kill("n1")
        await world.delete("n0", DIGEST, timeout_s=1.0)
        await world.start("n1")
        with pytest.raises(EntryNotFound):
            await read_content(world, "n1", DIGEST)

    run_in_cluster(test, nodes=1, peers=1)


def test_version_of_renewal_selects_renewed_content() -> None:
    async def test(world: SimCluster) -> None:
        await import_latest(world, "n0", CONTENT, ttl_s=100.0)
        await import_latest(world, "n0", CONTENT, ttl_s=200.0)
        renewed = world.find_newest_record("latest")
        assert renewed is not None
        await import_latest(world, "n0", b"next")
        assert await read_content(world, "n0", "latest", version=renewed.version) == CONTENT

    run_in_cluster(test, nodes=1)


@pytest.mark.slow
def test_read_fails_at_once_when_content_with_cache_retention_was_evicted() -> None:
    async def test(world: SimCluster) -> None:
        for cid in ("evicted", "kept"):
            await world.import_content("n0", cid, 4 * PIECE_BYTES, retention="cache")
        await world.delete("n0", "evicted", local=True, force=True)
        await trio.sleep(30.0)
        assert await read_content(world, "n1", "kept")
        with trio.fail_after(1.0), pytest.raises(EntryNotFound):
            await read_content(world, "n1", "evicted")

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_local_read_returns_own_replacement_when_it_was_refused_after_a_long_split() -> None:
    async def test(world: SimCluster) -> None:
        world.oracle.is_linearizable = False
        await import_latest(world, "n0", b"draft")
        await world.import_content("n0", "scratch", 1)
        await export_content(world, "n3")
        laptop_ip = frozenset([world.machines["n3"].ip])
        lab_ips = frozenset(machine.ip for machine in world.machines.values()) - laptop_ip
        cuts = Impairment(laptop_ip, lab_ips, loss=1.0), Impairment(lab_ips, laptop_ip, loss=1.0)
        for cut in cuts:
            world.fabric.add_impairment(cut)
        await trio.sleep(35.0)
        await import_latest(world, "n3", b"from the laptop")
        await import_latest(world, "n0", b"from the lab")
        await world.delete("n0", "scratch")

        for name, machine in world.machines.items():
            await world.kill(name)
            machine.wall_clock.ahead_s += 2 * TOMBSTONE_RETENTION_S
        await world.start_all(world.machines)
        await trio.sleep(PURGE_DELAY_S + 50.0)
        for cut in cuts:
            world.fabric.remove_impairment(cut)
        await trio.sleep(90.0)

        assert await export_content(world, "n3") == b"from the lab"
        with_local = make_export_request("latest", "own", local=True, sync=True)
        result = await world.run_on_node("n3", lambda node: node.export(with_local))
        assert read(world, "n3", "own") == b"from the laptop"
        [warning] = result.warnings
        assert warning != NO_QUORUM_WARNING

        consistent = replace(with_local, task=query("latest", consistent=True), overwrite=True)
        await world.run_on_node("n3", lambda node: node.export(consistent))
        assert read(world, "n3", "own") == b"from the lab"

    run_in_cluster(test, nodes=4)
