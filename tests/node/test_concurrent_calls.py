"""Tests that concurrent small calls share their rounds, and still have their own outcomes."""

from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import pytest
import trio

from gossipcache.errors import Conflict, EntryNotFound, GossipcacheError, QuorumLost
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import DeleteResult, ImportResult
from gossipcache.model.warnings import INCOMPLETE_DIGEST_WARNING, NO_QUORUM_WARNING
from gossipcache.node.warnings import collect_warnings
from gossipcache.protocol.messages.records import ReadRecordsRequest, WriteRecordsRequest
from gossipcache.protocol.messages.replication import ReconcileRequest
from gossipcache.requests import ImportRequest
from gossipcache.system.concurrency import result_or_error
from sim.cluster.client import SimNode
from tests.node.harness import (
    SendRequest,
    SimCluster,
    intercept_requests,
    list_references,
    make_delete_request,
    query,
    read_content,
    record_requests,
    run_in_cluster,
    wait_for_recovery,
)
from tests.node.test_write_costs import costs

__all__ = ["costs"]

NAMES = [f"build/cache/{number}" for number in range(16)]
_Call = Callable[[SimNode], Awaitable[Any]]


def write(name: str, content: bytes | None = None, **options: Any) -> _Call:
    request = ImportRequest(None, name, **options)
    return lambda node: node.import_file(request, content or name.encode())


def delete(name: str, **options: Any) -> _Call:
    return lambda node: node.delete(make_delete_request(name, **options))


def look_up(name: str) -> _Call:
    return lambda node: node.look_up(query(name))


def cancel_after(delay_s: float, call: _Call) -> _Call:
    async def run(node: SimNode) -> None:
        with trio.move_on_after(delay_s):
            await call(node)

    return run


async def run_together(world: SimCluster, calls: Sequence[_Call], machine: str = "n0") -> list[Any]:
    """Start calls in order, while the first is still running. Return each result or error."""
    outcomes: dict[int, Any] = {}

    async def run(node: SimNode, at: int) -> None:
        await trio.sleep(at * 1e-6)
        outcomes[at] = await result_or_error(partial(calls[at], node))

    async def run_all(node: SimNode) -> None:
        async with trio.open_nursery() as nursery:
            for at in range(len(calls)):
                nursery.start_soon(run, node, at)

    await world.run_on_node(machine, run_all)
    return [outcomes[at] for at in range(len(calls))]


def list_types(outcomes: Sequence[object]) -> list[type]:
    return list(map(type, outcomes))


@pytest.mark.parametrize(
    ("make_call", "limits"),
    [
        # The first call runs alone, and the others in one batch. See `test_write_costs`.
        (write, {"requests": 2 * 7, "thread hops": 2 * 10, "syncs": 2 * 9}),
        (delete, {"requests": 2 * 11, "thread hops": 2 * 9, "syncs": 2 * 10}),
    ],
)
def test_concurrent_changes_cost_as_much_as_two(
    costs: Counter[str], make_call: Callable[[str], _Call], limits: dict[str, int]
) -> None:
    async def test(world: SimCluster) -> None:
        await run_together(world, [write("other")])
        if make_call is delete:
            await run_together(world, list(map(write, NAMES)))
        await trio.sleep(1)
        costs.clear()
        with record_requests(world, "n0", WriteRecordsRequest) as rounds:
            outcomes = await run_together(world, list(map(make_call, NAMES)))
        await trio.sleep(0.1)
        assert not any(isinstance(outcome, GossipcacheError) for outcome in outcomes)
        assert [len(request.changes) for request in rounds] == [1, 15]
        assert not {key: costs[key] for key in limits if costs[key] > limits[key]}

    run_in_cluster(test)


def test_lone_write_costs_no_more_than_unbatched_one(costs: Counter[str]) -> None:
    async def test(world: SimCluster) -> None:
        await run_together(world, [write("other")])
        await trio.sleep(1)
        costs.clear()
        (result,) = await run_together(world, [write(NAMES[0])])
        await trio.sleep(0.1)
        assert result.seconds < 0.05
        limits = {"requests": 7, "thread hops": 9, "syncs": 9}
        assert not {key: costs[key] for key in limits if costs[key] > limits[key]}

    run_in_cluster(test)


def test_concurrent_deletions_share_request_to_holder() -> None:
    async def test(world: SimCluster) -> None:
        await run_together(world, list(map(write, NAMES)), "n1")
        with record_requests(world, "n0", ReconcileRequest) as requests:
            results = await run_together(world, list(map(delete, NAMES)))
        assert len(requests) <= 2
        for result in results:
            assert [(copy.name, copy.dropped) for copy in result.copies] == [("n1", True)]
        assert not list_references(world, "n1")

    run_in_cluster(test)


def test_concurrent_writes_keep_their_conditions() -> None:
    async def test(world: SimCluster) -> None:
        await run_together(world, [write("a", b"old"), write("b", b"old")])
        calls = [
            write("first"),
            write("a", b"new"),
            write("b", b"new", replace=True),
            write("c", b"winner", if_digest="none"),
            write("c", b"loser", if_digest="none"),
        ]
        outcomes = await run_together(world, calls)
        assert list_types(outcomes[1:]) == [Conflict, ImportResult, ImportResult, Conflict]
        contents = [await read_content(world, "n1", name) for name in "abc"]
        assert contents == [b"old", b"new", b"winner"]

    run_in_cluster(test)


def test_concurrent_deletions_keep_their_conditions_and_warnings() -> None:
    odd_name = "sha256:abc"
    warnings: dict[str, list[str]] = {}

    def delete_and_collect(name: str) -> _Call:
        async def run(node: SimNode) -> object:
            with collect_warnings() as found:
                result = await delete(name)(node)
            warnings[name] = list(found)
            return result

        return run

    async def test(world: SimCluster) -> None:
        await run_together(world, list(map(write, ["first", "a", "b", odd_name])))
        calls = [
            delete("first"),
            delete_and_collect("a"),
            delete_and_collect(odd_name),
            delete("a"),
            delete("b", record_version=1),
            delete("missing"),
        ]
        outcomes = await run_together(world, calls)
        assert list_types(outcomes) == [*[DeleteResult] * 3, EntryNotFound, Conflict, EntryNotFound]
        assert warnings == {"a": [], odd_name: [INCOMPLETE_DIGEST_WARNING]}
        assert await read_content(world, "n1", "b") == b"b"

    run_in_cluster(test)


async def delay_request(_target: str, _request: object, send: SendRequest) -> Any:
    await trio.sleep(0.15)
    return await send()


@pytest.mark.parametrize("delay_s", [0.05, 0.2], ids=["waiting", "reading"])
def test_cancelled_call_changes_nothing_although_its_batch_goes_on(delay_s: float) -> None:
    async def test(world: SimCluster) -> None:
        await run_together(world, [write("kept", b"old")])
        for make_call in (partial(write, replace=True), delete):
            calls = [make_call("a"), cancel_after(delay_s, make_call("kept")), make_call("b")]
            with intercept_requests(world, "n0", ReadRecordsRequest, delay_request):
                outcomes = await run_together(world, calls)
            assert outcomes[1] is None
            assert isinstance(outcomes[2], ImportResult | DeleteResult)
            await wait_for_recovery(world, "n0")
            assert await read_content(world, "n1", "kept") == b"old"

    run_in_cluster(test)


def test_cancelled_write_does_not_replace_later_one() -> None:
    async def test(world: SimCluster) -> None:
        async def overtake(_target: str, request: WriteRecordsRequest, send: SendRequest) -> Any:
            if len(request.changes) > 1:
                await trio.sleep(0.3)
                await run_together(world, [write("name", b"later", replace=True)], "n1")
            return await send()

        cancelled = cancel_after(0.2, write("name", b"cancelled", replace=True))
        with intercept_requests(world, "n0", WriteRecordsRequest, overtake):
            await run_together(world, [write("a"), cancelled, write("b")])
        assert await read_content(world, "n2", "name") == b"later"

    run_in_cluster(test)


def test_write_does_not_wait_for_other_name_that_is_locked() -> None:
    async def hold_lock(node: SimNode) -> None:
        async with node.services.importer.publisher.get_lock(derive_task_id("slow", "")):
            await trio.sleep(10)

    async def test(world: SimCluster) -> None:
        calls = [hold_lock, write("first"), write("slow"), write("fast")]
        _, _, slow, fast = await run_together(world, calls)
        assert fast.seconds < 1 < slow.seconds

    run_in_cluster(test)


def test_look_up_takes_one_round_when_name_is_missing(costs: Counter[str]) -> None:
    async def test(world: SimCluster) -> None:
        await trio.sleep(1)
        costs.clear()
        assert list_types(await run_together(world, [look_up(NAMES[0])])) == [EntryNotFound]
        assert costs["requests"] == 2  # One to each other replica.
        await run_together(world, [write(NAMES[0])], "n1")
        (found,) = await run_together(world, [look_up(NAMES[0])])
        assert found.name == NAMES[0]

    run_in_cluster(test)


def test_concurrent_changes_succeed_when_replica_dies() -> None:
    async def test(world: SimCluster) -> None:
        async def kill(_node: SimNode) -> None:
            await trio.sleep(0.002)
            await world.kill("n2")

        await run_together(world, list(map(write, NAMES[:8])))
        outcomes = await run_together(
            world, [kill, *map(delete, NAMES[:8]), *map(write, NAMES[8:])]
        )
        assert list_types(outcomes[1:]) == [DeleteResult] * 8 + [ImportResult] * 8
        deleted = await run_together(world, list(map(look_up, NAMES[:8])), "n1")
        assert set(list_types(deleted)) == {EntryNotFound}
        for name in NAMES[8:]:
            assert await read_content(world, "n1", name) == name.encode()

    run_in_cluster(test)


def test_concurrent_changes_each_warn_or_fail_when_quorum_is_lost() -> None:
    async def test(world: SimCluster) -> None:
        await run_together(world, list(map(write, "abc")))
        await world.kill("n1")
        await world.kill("n2")
        await trio.sleep(60)
        calls = [write("d"), write("e"), write("f", strict=True)]
        calls += [delete("a"), delete("b"), delete("c", strict=True)]
        _, written, refused_write, _, deleted, refused_deletion = await run_together(world, calls)
        assert NO_QUORUM_WARNING in written.warnings
        assert deleted.record_copies == 0
        assert list_types([refused_write, refused_deletion]) == [QuorumLost] * 2

    run_in_cluster(test)
