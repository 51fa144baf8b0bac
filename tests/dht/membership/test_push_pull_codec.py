"""Tests for the push/pull messages that reconcile two member tables."""

from dataclasses import replace

import pytest

from gossipcache.dht.membership import push_pull_codec
from gossipcache.dht.membership.effects import StartPushPull
from gossipcache.model.ids import Address
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, encode
from gossipcache.protocol.messages.membership import (
    MAX_PAGE_ENTRIES,
    SyncRangeRequest,
    SyncRangeResponse,
)
from gossipcache.protocol.signing import Signed
from tests.dht.membership.harness import CLUSTER_ID, VirtualCluster, make_profile
from tests.fakes.identities import identity, node_id


def make_records(numbers: range) -> list[Signed]:
    return [
        replace(make_profile(n), address=Address("10.1.0.1", 1 + n))
        .sign_record(identity(n), 5, "active")
        .record
        for n in numbers
    ]


def run_push_pull(
    cluster: VirtualCluster, initiator: int, responder: int
) -> list[SyncRangeResponse]:
    """Run one push/pull, merge the results on both sides and return the pages."""
    one, other = cluster.cores[initiator], cluster.cores[responder]
    other.merge_remote_state([one.me.record], [], cluster.now)
    found = []
    start: bytes | None = b""
    while start is not None:
        page = push_pull_codec.build_range_response(
            other.state, push_pull_codec.build_range_request(one.state, start)
        )
        one.merge_remote_state(page.records, page.accusations, cluster.now)
        for push in push_pull_codec.iter_push_messages(one.state, page.wanted):
            assert len(encode(push)) <= MAX_MESSAGE_BYTES
            other.merge_remote_state(push.records, push.accusations, cluster.now)
        found.append(page)
        start = page.until or None
    return found


def test_equal_tables_exchange_only_digest() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(4)
    one, other = cluster.cores[0].state, cluster.cores[1].state
    assert push_pull_codec.build_open_response(
        other, push_pull_codec.build_open_request(one, CLUSTER_ID)
    ).equal


def test_exchange_sends_only_missing_records() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(3)
    cluster.cores[0].merge_remote_state(make_records(range(10, 13)), [], cluster.now)
    cluster.cores[1].merge_remote_state(make_records(range(12, 15)), [], cluster.now)
    (page,) = run_push_pull(cluster, 0, 1)
    assert len(page.records) == 2
    assert set(page.wanted) == {node_id(10), node_id(11)}
    assert cluster.get_live_ids(0) == cluster.get_live_ids(1)
    assert cluster.cores[0].table.digest() == cluster.cores[1].table.digest()


@pytest.mark.slow
def test_large_table_is_pulled_in_bounded_pages() -> None:
    cluster = VirtualCluster()
    cluster.start(0)
    cluster.start(1)
    cluster.cores[0].merge_remote_state(make_records(range(10, 900)), [], cluster.now)
    pages = run_push_pull(cluster, 1, 0)
    assert len(pages) > 2
    assert all(len(encode(page)) <= MAX_MESSAGE_BYTES for page in pages)
    assert cluster.get_live_ids(0) == cluster.get_live_ids(1)
    assert (
        len(push_pull_codec.build_range_request(cluster.cores[0].state, b"").entries)
        == MAX_PAGE_ENTRIES
    )


@pytest.mark.slow
def test_large_table_is_pushed_to_new_node() -> None:
    cluster = VirtualCluster()
    cluster.start(0)
    cluster.start(1)
    cluster.cores[0].merge_remote_state(make_records(range(10, 900)), [], cluster.now)
    pages = run_push_pull(cluster, 0, 1)
    assert len(pages) == 2
    assert cluster.get_live_ids(0) == cluster.get_live_ids(1)


def test_dead_member_is_sent_only_to_nodes_that_know_it() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(5)
    cluster.crash(4)
    cluster.run_until(lambda: cluster.is_converged(range(4)), limit_s=20)
    cluster.run(1)
    whole = SyncRangeRequest(start=b"", end=b"", entries=())
    assert len(push_pull_codec.build_range_response(cluster.cores[0].state, whole).records) == 4
    stale = VirtualCluster()
    stale.start_converged(5)
    page = push_pull_codec.build_range_response(
        cluster.cores[0].state, push_pull_codec.build_range_request(stale.cores[1].state, b"")
    )
    assert {accusation.subject for accusation in page.accusations} == {node_id(4)}
    stale.cores[1].merge_remote_state(page.records, page.accusations, stale.now)
    assert stale.get_state(1, 4) == "dead", "two members say so"


def test_digest_mismatch_triggers_push_pull_when_gossip_is_idle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("gossipcache.dht.membership.anti_entropy.SYNC_PERIOD_INTERVALS", 1e6)
    cluster = VirtualCluster()
    cluster.start_converged(4)
    cluster.run(10)
    for core in cluster.cores.values():
        assert core.state.queue.count == 0
    extra = cluster.start(5)
    cluster.cores[2].merge_remote_state([extra.me.record], [], cluster.now, rebroadcast=False)
    cluster.log.clear()
    cluster.run_until(lambda: cluster.is_converged([0, 1, 2, 3, 5]), limit_s=6)
    assert any(isinstance(effect, StartPushPull) for _, _, effect in cluster.log)


@pytest.mark.slow
def test_push_pull_is_skipped_when_tables_match() -> None:
    cluster = VirtualCluster()
    cluster.start_converged(6)
    cluster.run(60)
    cluster.log.clear()
    cluster.run(300)
    assert not any(isinstance(effect, StartPushPull) for _, _, effect in cluster.log)
