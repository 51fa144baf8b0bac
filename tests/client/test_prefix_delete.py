"""Tests for what `keep_last` selects."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from gossipcache.client.commands.prefix_delete import plan_deletion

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
