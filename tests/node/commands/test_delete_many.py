"""Tests for deleting a batch of names."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest
import trio

from gossipcache.errors import Conflict, EntryNotFound, NotPermitted, ProtocolError, QuorumLost
from gossipcache.model.results import DeleteResult
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    ReadRecordsRequest,
    WriteRecordsRequest,
)
from gossipcache.protocol.messages.schedule import AllHoldersRequest
from gossipcache.requests import DELETE_TIMEOUT_S, MAX_BATCH_ENTRIES, ImportRequest
from sim.faults.injection.injector import FaultInjector
from sim.faults.process import Kill, Pause
from tests.node.harness import (
    intercept_requests,
    make_delete_request,
    query,
    read_content,
    record_requests,
    run_in_cluster,
)

pytestmark = pytest.mark.slow

NAMES = [f"run/{number}" for number in range(20)]


async def read_record(world, name):
    records = world.node("n0").services.records
    read = await world.run_on_node("n0", lambda _: records.read(query(name).task_id, timeout_s=5))
    return read.record


async def build_request(world, name):
    record = await read_record(world, name)
    return make_delete_request(name, record_version=record.version)


async def import_names(world, names, machine="n0"):
    """Return the requests that delete what was imported."""
    for name in names:
        await world.import_content(machine, name, 100)
    await trio.sleep(5.0)
    return [await build_request(world, name) for name in names]


async def delete_many(world, machine, requests):
    return await world.run_on_node(
        machine, lambda node: node.delete_many(requests, DELETE_TIMEOUT_S)
    )


@contextmanager
def record_audited_names(world, machine):
    names = []
    audit = world.node(machine).services.deleter.audit
    with patch.object(audit, "log_task_event", lambda _event, task: names.append(task.cid)):
        yield names


def test_delete_many_reads_writes_and_syncs_once():
    async def test(world):
        requests = await import_names(world, NAMES)
        services = world.node("n0").services
        references = services.store.references
        with (
            record_requests(world, "n0", ReadRecordsRequest) as reads,
            record_requests(world, "n0", WriteRecordsRequest) as writes,
            record_audited_names(world, "n0") as audited,
            patch.object(references, "add_deletions", wraps=references.add_deletions) as syncs,
        ):
            outcomes = await delete_many(world, "n0", requests)
        assert [outcome.record_copies for outcome in outcomes] == [2] * len(NAMES)
        assert len(reads) <= 2  # The reconciler reads them again afterwards.
        assert (len(writes), syncs.call_count) == (1, 1)
        assert sorted(audited) == sorted(NAMES)
        assert services.store_lister.list_tasks() == ()

    run_in_cluster(test)


@pytest.mark.parametrize("older", [(), ("n0", "n1"), ("n0", "n1", "n2")])
def test_delete_many_reports_online_and_offline_holders(older):
    async def refuse_if_older(target, _request, send):
        if target in older:
            raise ProtocolError("unsupported message type")
        return await send()

    async def test(world):
        requests = await import_names(world, NAMES[:3], "n4")
        await world.export("n1", NAMES[0])
        await trio.sleep(5.0)
        await FaultInjector(world).inject(Kill(node="n4"))
        await trio.sleep(30.0)
        await world.kill("n2")  # An upgrade restarts it, and so it forgets the offline holders.
        await world.start("n2")
        await trio.sleep(30.0)
        with intercept_requests(world, "n3", AllHoldersRequest, refuse_if_older):
            outcomes = await delete_many(world, "n3", requests)
        holders = [[copy.name for copy in outcome.copies] for outcome in outcomes]
        assert holders == [["n1", "n4"], ["n4"], ["n4"]]
        assert outcomes[1].copies[0].cause.startswith("offline")

    run_in_cluster(test, peers=2, prefixes=["run/"])


def test_delete_many_decides_for_each_name():
    async def test(world):
        requests = await import_names(world, ["run/replaced", "run/gone", "run/plain"], "n3")
        requests += await import_names(world, ["other"])
        await world.import_content("n3", "run/replaced", 200, replace=True)
        await world.delete("n3", "run/gone")
        with record_audited_names(world, "n3") as audited:
            outcomes = await delete_many(world, "n3", requests)
        assert list(map(type, outcomes)) == [Conflict, EntryNotFound, DeleteResult, NotPermitted]
        assert audited == ["run/plain"]
        assert len(await read_content(world, "n3", "run/replaced")) == 200
        assert (await read_record(world, "other")).manifest is not None

    run_in_cluster(test, peers=1, prefixes=["run/"])


def test_delete_many_deletes_name_when_its_history_is_full():
    async def test(world):
        requests = await import_names(world, NAMES[:2])
        for count in range(MAX_HISTORY_ENTRIES + 2):
            await world.import_content("n0", "renewed", 100, ttl_s=1000.0 * (count + 1))
        requests.append(await build_request(world, "renewed"))
        outcomes = await delete_many(world, "n1", requests)
        assert list(map(type, outcomes)) == [DeleteResult] * 3

    run_in_cluster(test)


def test_delete_many_deletes_nothing_when_quorum_is_lost():
    async def test(world):
        requests = await import_names(world, NAMES[:2])
        for machine in ("n1", "n2"):
            await FaultInjector(world).inject(Pause(node=machine, for_s=300.0))
        await trio.sleep(60.0)
        outcomes = await delete_many(world, "n0", requests)
        assert list(map(type, outcomes)) == [QuorumLost] * 2
        assert len(world.node("n0").services.store_lister.list_tasks()) == 2

    run_in_cluster(test)


def test_delete_many_audits_sent_tombstones_when_cancelled():
    async def test(world):
        requests = await import_names(world, NAMES[:2])
        scope = trio.CancelScope()

        async def cancel_after_commit(_target, _request, send):
            response = await send()
            scope.cancel()
            await trio.sleep(0.1)
            return response

        async def delete(node):
            with scope:
                await node.delete_many(requests, DELETE_TIMEOUT_S)

        with (
            intercept_requests(world, "n0", WriteRecordsRequest, cancel_after_commit),
            record_audited_names(world, "n0") as audited,
        ):
            await world.run_on_node("n0", delete)
        assert scope.cancelled_caught
        assert sorted(audited) == NAMES[:2]

    run_in_cluster(test)


@pytest.mark.parametrize("asleep", ["n0", "n1", "n2"])
def test_delete_many_finishes_full_batch_when_a_scheduler_has_just_gone_to_sleep(asleep):
    async def test(world):
        names = [f"run/{number}" for number in range(MAX_BATCH_ENTRIES)]
        imports = [ImportRequest(None, name, copies=1) for name in names]
        contents = [name.encode() for name in names]
        await world.run_on_node(
            "n3", lambda node: node.services.importer.import_files(imports, contents)
        )
        listing = await world.run_on_node("n3", lambda node: node.list_cluster_tasks("run/", None))
        requests = [
            make_delete_request(entry.name, record_version=entry.version)
            for entry in listing.entries
        ]
        await FaultInjector(world).inject(Pause(node=asleep, for_s=60.0))
        outcomes = await delete_many(world, "n3", requests)
        assert list(map(type, outcomes)) == [DeleteResult] * MAX_BATCH_ENTRIES

    run_in_cluster(test, peers=1, prefixes=["run/"])
