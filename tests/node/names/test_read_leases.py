"""Hits under read leases: what they save, and when they must not be used."""

from itertools import cycle

import pytest
import trio
from msgspec.structs import replace

from gossipcache.dht.records.client import WRITE_HEDGE_DELAY_S
from gossipcache.dht.records.read_leases import grantor
from gossipcache.dht.records.read_leases.holder import MIN_READS
from gossipcache.errors import EntryNotFound, ProtocolError
from gossipcache.model.ids import derive_task_id
from gossipcache.node.names import publisher
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.read_leases import (
    READ_LEASE_S,
    ReadLeaseRequest,
    RecallLeaseRequest,
    RecallLeaseResponse,
)
from gossipcache.protocol.messages.records import ReadRecordsRequest
from tests.node.harness import (
    intercept_requests,
    node_id,
    read_content,
    record_requests,
    run_in_cluster,
)

FILES = {str(number): b"file %d" % number for number in range(40)}


async def read_often(world, machine, name, count=3 * MIN_READS, **pins):
    for _ in range(count):
        await trio.sleep(0.02)
        content = await read_content(world, machine, name, **pins)
    return content


async def count_lookups(world, machine, name, **pins):
    with record_requests(world, machine, ReadRecordsRequest) as lookups:
        await read_content(world, machine, name, **pins)
    return len(lookups)


async def put(world, name, content, **options):
    await world.import_content("n0", name, 0, content=content, replace=True, **options)


def get_holder(world, machine):
    return world.node(machine).services.resolver.leased.holder


@pytest.mark.parametrize("nodes", [1, 2, 3, 5])
def test_hit_sends_no_request(nodes):
    async def test(world):
        reader = f"n{nodes - 1}"
        await put(world, "set/a", b"a")
        await world.import_tree("n0", "tree", FILES)
        await world.export(reader, "tree")
        await read_often(world, reader, "set/a")
        await read_often(world, reader, "tree/0")

        with record_requests(world, reader, Message) as requests:
            assert await read_content(world, reader, "set/a") == b"a"
            for path, content in FILES.items():  # Most have never been looked up.
                assert await read_content(world, reader, f"tree/{path}") == content

        assert {type(request) for request in requests} <= {ReadLeaseRequest}
        assert len(requests) <= nodes

    run_in_cluster(test, nodes)


def test_few_reads_ask_for_no_lease():
    async def test(world):
        await put(world, "set/a", b"a")
        with record_requests(world, "n1", ReadLeaseRequest) as requests:
            await world.export("n1", "set/a")
            await world.export("n1", "set/a")
        assert requests == []

    run_in_cluster(test)


def test_lease_covers_many_subtrees_that_are_each_read_rarely():
    async def test(world):
        names = [f"set/class-{number}/image" for number in range(40)]
        await world.import_many("n0", names, 10)
        for name in names * 2:
            await read_often(world, "n1", name, count=1)
        assert [await count_lookups(world, "n1", name) for name in names] == [0] * 40

    run_in_cluster(test)


@pytest.mark.slow
def test_reader_of_many_names_returns_to_one_lease_after_a_write():
    async def test(world):
        names = [f"set/{number}" for number in range(20)]
        await world.import_many("n0", names, 10)

        async def read_for(duration_s):
            with trio.move_on_after(duration_s):
                async with trio.open_nursery() as nursery:
                    for name in names:
                        nursery.start_soon(read_slowly, name)

        async def read_slowly(name):
            while True:
                await read_content(world, "n1", name)
                await trio.sleep(READ_LEASE_S / (2 * MIN_READS))

        await read_for(READ_LEASE_S)
        await put(world, "set/other", b"a")
        await read_for(4 * READ_LEASE_S)
        with record_requests(world, "n1", ReadLeaseRequest) as requests:
            await read_for(READ_LEASE_S)
        assert {request.folder for request in requests} == {"set"}
        assert [await count_lookups(world, "n1", name) for name in names] == [0] * len(names)

    run_in_cluster(test)


def test_silent_scheduler_ends_no_lease():
    async def silence_one(target, _request, send):
        if target == "n2":
            await trio.sleep_forever()
        return await send()

    async def test(world):
        await put(world, "name", b"a")
        await read_often(world, "n1", "name")
        with intercept_requests(world, "n1", Message, silence_one):
            await read_often(world, "n1", "name", count=100)
            with record_requests(world, "n1", ReadRecordsRequest) as lookups:
                await read_often(world, "n1", "name", count=200)
        assert lookups == []

    run_in_cluster(test)


def test_late_grant_voids_no_kept_read():
    async def answer_late(target, _request, send):
        response = await send()
        await trio.sleep(0.5 if target == "n2" else 0)
        return response

    async def test(world):
        await put(world, "name", b"a")
        await read_often(world, "n1", "name")
        with (
            intercept_requests(world, "n1", ReadLeaseRequest, answer_late),
            record_requests(world, "n1", ReadRecordsRequest) as lookups,
        ):
            await read_often(world, "n1", "name", count=200)
        assert lookups == []

    run_in_cluster(test)


def test_node_uses_no_lease_after_it_has_returned_them():
    async def test(world):
        await put(world, "name", b"a")
        await read_often(world, "n1", "name")
        await world.run_on_node("n1", lambda _: get_holder(world, "n1").return_leases())
        await read_often(world, "n1", "name")
        with record_requests(world, "n0", RecallLeaseRequest) as recalls:
            await put(world, "name", b"b")
        assert recalls == []
        assert await read_content(world, "n1", "name") == b"b"

    run_in_cluster(test)


def test_consistent_read_ignores_lease():
    async def test(world):
        await world.import_tree("n0", "tree", FILES)
        await put(world, "name", b"a")
        for name in ("name", "tree/0"):
            await read_often(world, "n1", name)
            assert await count_lookups(world, "n1", name) == 0
            assert await count_lookups(world, "n1", name, consistent=True) >= 1
            assert await count_lookups(world, "n1", name, consistent=True, accepts_lease=True) == 0

    run_in_cluster(test)


def test_deleted_name_is_not_served():
    async def test(world):
        await put(world, "name", b"a")
        await read_often(world, "n1", "name")
        await world.delete("n0", "name")
        with pytest.raises(EntryNotFound):
            await read_content(world, "n1", "name")

    run_in_cluster(test)


def test_name_is_leased_until_shortly_before_it_expires():
    async def test(world):
        await put(world, "name", b"a", ttl_s=10)
        expires_at = trio.current_time() + 10
        await read_often(world, "n1", "name")
        assert await count_lookups(world, "n1", "name") == 0
        while trio.current_time() < expires_at - 1.5:
            await read_often(world, "n1", "name", count=1)
        assert await count_lookups(world, "n1", "name") == 1

    run_in_cluster(test)


def test_lease_ends_during_a_suspend():
    """Trio's clock stands still while the machine is suspended, and so do all its timers."""

    async def test(world):
        await put(world, "name", b"a")
        await read_often(world, "n1", "name")
        assert await count_lookups(world, "n1", "name") == 0
        world.machines["n1"].boot_clock_rate += READ_LEASE_S / world.clock.now
        assert await count_lookups(world, "n1", "name") == 1

    run_in_cluster(test)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_lapsed_lease_keeps_reads_only_if_subtree_is_unchanged(is_replaced):
    async def test(world):
        await world.import_many("n0", ["set/a", "set/b", "set/c"], 10)
        for name in ["set/a", "set/b", "set/c"] * MIN_READS:
            await read_often(world, "n1", name, count=1)
        task_id, holder = derive_task_id("set/a", ""), get_holder(world, "n1")
        signed = world.node("n1").services.store.catalog.find_current(task_id).signed
        await trio.sleep(60)
        assert not holder.is_current(task_id, signed)
        if is_replaced:
            await put(world, "set/a", b"new")
        for name in ["set/b", "set/c"] * MIN_READS:
            await read_often(world, "n1", name, count=1)
        assert holder.find_lease("set/a") is not None
        assert holder.is_current(task_id, signed) == (not is_replaced)

    run_in_cluster(test)


def test_name_that_hides_a_path_ends_vacancy(monkeypatch):
    async def test(world):
        await world.import_tree("n0", "tree", FILES)
        await read_often(world, "n1", "tree/0")
        await put(world, "tree/0", b"hiding")
        assert await read_content(world, "n1", "tree/0") == b"hiding"
        await read_often(world, "n1", "tree/1", count=300)
        assert await count_lookups(world, "n1", "tree/1") == 0
        assert await count_lookups(world, "n1", "tree/2") >= 1

    # Two imports that race can both pass this check.
    monkeypatch.setattr(publisher, "check_outside_directories", lambda *_: None)
    run_in_cluster(test)


def test_read_is_not_kept_when_a_voter_has_granted_nothing():
    """Such a scheduler could complete a write that has reached a grantor before its grant."""

    async def test(world):
        old = bytes.fromhex(node_id(world, "n2"))

        async def refuse_on_old(target, _request, send):
            if target == "n2":
                raise ProtocolError("unsupported message type")
            return await send()

        async def add_old_voter(_target, _request, send):
            response = await send()
            return replace(response, voters=(*response.voters, old))

        await put(world, "name", b"a")
        with (
            intercept_requests(world, "n1", ReadLeaseRequest, refuse_on_old),
            intercept_requests(world, "n1", ReadRecordsRequest, add_old_voter),
        ):
            await read_often(world, "n1", "name")
            assert get_holder(world, "n1").find_lease("name") is not None
            assert await count_lookups(world, "n1", "name") == 1

    run_in_cluster(test)


def test_grant_that_a_recall_has_overtaken_is_not_used():
    async def test(world):
        is_written = trio.Event()

        async def delay_response(_target, _request, send):
            response = await send()
            await is_written.wait()
            return response

        await put(world, "name", b"a")
        with intercept_requests(world, "n1", ReadLeaseRequest, delay_response):
            await read_often(world, "n1", "name", count=MIN_READS + 2)
            await put(world, "name", b"b")
            is_written.set()
            await trio.sleep(0.01)
        assert world.sum_metric("read_leases_returned") >= 2
        assert get_holder(world, "n1").find_lease("name") is None

    run_in_cluster(test)


def test_write_waits_when_another_process_answers_the_recall():
    async def test(world):
        async def ask_clone(target, request, _send):
            clone = replace(request, process=bytes(8))
            node = bytes.fromhex(node_id(world, target))
            return await send_recall(node, clone, RecallLeaseResponse, 1.0)

        await put(world, "name", b"a")
        await read_often(world, "n1", "name")
        send_recall = world.node("n0").services.transport.request
        with intercept_requests(world, "n0", RecallLeaseRequest, ask_clone):
            await put(world, "name", b"b")
        assert world.node("n0").metrics.value("read_leases_waited_out") == 1

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_reader_that_hears_no_recall_delays_only_one_write():
    async def test(world):
        async def lose(*_arguments):
            await trio.sleep_forever()

        await put(world, "name", b"first")
        delays_s = []
        with intercept_requests(world, "n0", RecallLeaseRequest, lose):
            for number in range(4):
                await read_often(world, "n1", "name", count=300)
                started_at = trio.current_time()
                await put(world, "name", b"%d" % number)
                delays_s.append(trio.current_time() - started_at)
        assert 0.3 < delays_s[0] <= 2
        assert max(delays_s[1:]) < 0.3
        await read_often(world, "n1", "name", count=400)
        assert await count_lookups(world, "n1", "name") == 0

    run_in_cluster(test, nodes=2)


def test_wait_for_dead_reader_does_not_delay_failover_of_next_write():
    async def test(world):
        for number in range(100):
            name = f"other-{number}"
            if (await world.find_record_replicas("n0", name))[0] == "n1":
                break
        await put(world, "name", b"a")
        await read_often(world, "n1", "name", count=MIN_READS + 2)
        process = world.machines["n1"].instance.process
        process.suspend()
        await put(world, "name", b"b")
        started_at = trio.current_time()
        await put(world, name, b"a")
        assert trio.current_time() - started_at < 2 * WRITE_HEDGE_DELAY_S
        process.resume()

    run_in_cluster(test)


def test_write_waits_once_when_reader_is_slow_and_asks_for_parent_subtrees():
    async def test(world):
        names = [f"a/b/c/d/e/{number}" for number in range(20)]

        async def confirm_late(_target, _request, send):
            response = await send()
            await trio.sleep(1.0)
            return response

        async def read_all():
            for name in cycle(names[1:]):
                await trio.sleep(0.002)
                await read_content(world, "n1", name)

        await world.import_many("n0", names, 10)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_all)
            await trio.sleep(1)
            with intercept_requests(world, "n0", RecallLeaseRequest, confirm_late):
                await put(world, names[0], b"second")
            nursery.cancel_scope.cancel()
        metrics = world.node("n0").metrics
        assert metrics.value("read_leases_returned") + metrics.value("read_leases_waited_out") == 1

    run_in_cluster(test, nodes=2)


def test_subtree_is_not_vacant_while_a_deletion_in_it_is_recorded():
    async def test(world):
        await put(world, "tree/0", b"a")
        await world.delete("n0", "tree/0")
        await world.import_tree("n0", "tree", FILES)
        await read_often(world, "n1", "tree/0")
        assert await count_lookups(world, "n1", "tree/0") == 0
        assert await count_lookups(world, "n1", "tree/1") >= 1

    run_in_cluster(test)


def test_restart_delays_no_write_once_leases_have_expired():
    async def test(world):
        await put(world, "name", b"a")
        await read_often(world, "n1", "name")
        server = world.node("n0").services.record_server
        assert server.acceptor.state.may_have_leases
        await trio.sleep(2 * READ_LEASE_S)
        await world.kill("n0", power_loss=True, lose_all=True)
        await world.start("n0")
        assert not world.node("n0").services.record_server.acceptor.state.may_have_leases

    run_in_cluster(test, nodes=2)


def test_grants_are_bounded_and_purged(monkeypatch):
    async def test(world):
        grants = world.node("n0").services.record_server._grantor
        for number in range(5):
            await put(world, f"name-{number}", b"a")
            await read_often(world, "n0", f"name-{number}")
            await trio.sleep(READ_LEASE_S)
            assert len(grants) == min(number + 1, 3)
        await trio.sleep(100)
        assert len(grants) == 0

    monkeypatch.setattr(grantor, "MAX_GRANTS", 3)
    monkeypatch.setattr(grantor, "EXPIRED_GRANT_TTL_S", 60.0)
    run_in_cluster(test, nodes=1)
