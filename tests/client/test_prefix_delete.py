"""Tests for what `keep_last` selects, and for the batches that delete it."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import Mock, patch

import pytest

from gossipcache.client.commands.prefix_delete import plan_deletion
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import UsageError
from gossipcache.requests import BatchDeleteRequest, DeleteRequest, TaskQuery

DIGEST = f"sha256:{'0' * 64}"


@pytest.mark.parametrize(
    ("keep_last", "deleted"), [(0, ["v1", "v2", DIGEST]), (1, ["v1"]), (2, [])]
)
def test_keep_last_does_not_count_image_that_was_pushed_by_digest(
    keep_last: int, deleted: list[str]
) -> None:
    entries = [
        Mock(tag=tag, kind="index", last_change=number)
        for number, tag in enumerate(["v1", "v2", DIGEST])
    ]
    for entry in entries:
        entry.name = "oci/app"
    client = Mock(list_cluster_tasks=Mock(return_value=Mock(entries=entries, silent=())))

    assert [entry.tag for entry in plan_deletion(client, "oci/app", keep_last).deleted] == deleted


@pytest.mark.slow
def test_delete_prefix_sends_one_request_for_each_batch(daemon, monkeypatch) -> None:
    monkeypatch.setattr("gossipcache.client.commands.batches.MAX_BATCH_ENTRIES", 3)
    for number in range(5):
        daemon.put(f"run/{number}", b"data")
    with patch.object(daemon.node, "delete_many", wraps=daemon.node.delete_many) as delete_many:
        assert len(daemon.cache.delete_prefix("run/").deleted) == 5
    assert [len(call.args[0]) for call in delete_many.call_args_list] == [3, 2]
    assert not daemon.cache.list("run/")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options"),
    [("a", {"record_version": 1}), ("b", {}), ("b", {"record_version": 1, "local": True})],
    ids=["twice", "unconditional", "local"],
)
def test_batch_deletes_nothing_when_an_entry_is_invalid(daemon, name, options) -> None:
    daemon.put("a", b"data")
    (listed,) = daemon.cache.list()
    valid = DeleteRequest(TaskQuery("a"), record_version=listed.version)
    entries = [(valid, None), (DeleteRequest(TaskQuery(name), **options), None)]
    with closing(ControlClient(daemon.home)) as client, pytest.raises(UsageError):
        list(client.run_batch(BatchDeleteRequest(), entries))
    assert daemon.cache.exists("a")
