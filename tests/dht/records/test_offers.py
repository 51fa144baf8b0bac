"""Tests for the table of writes that a scheduler serves for degraded records."""

from gossipcache.dht.records.offers import OfferTable
from gossipcache.dht.records.task_record import TaskRecord
from gossipcache.model.ids import NodeId
from tests.fakes.manifests import make_signed_manifest

HONEST, REVOKED = NodeId(b"h" * 16), NodeId(b"r" * 16)


def test_offer_table_removes_only_offers_of_selected_sender() -> None:
    table, kept, removed = (
        OfferTable(),
        make_signed_manifest(cid="a"),
        make_signed_manifest(cid="b"),
    )
    for sender, signed in ((HONEST, kept), (REVOKED, removed)):
        table.put(signed.task_id, TaskRecord(signed, None, 1, ()), sender)
    assert table.remove_from(lambda sender: sender == REVOKED) == [removed.task_id]
    assert table.get(removed.task_id) is None
    assert table.get(kept.task_id) is not None
