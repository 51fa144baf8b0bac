"""Tests for what `keep_last` selects, and for the batches that delete it."""

from contextlib import closing
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from gossipcache.client.commands.prefix_delete import plan_deletion
from gossipcache.client.transport.api import ControlClient
from gossipcache.errors import UsageError
from gossipcache.model.results import ClusterEntry, ClusterTasks, HolderProbe, NamedNode
from gossipcache.requests import BatchDeleteRequest, DeleteRequest, TaskQuery

DIGEST = f"sha256:{'0' * 64}"
ALL_ANSWER = HolderProbe("me", (), is_settled=True)


def plan(
    names: list[str], prefix: str, count: int, probe: HolderProbe = ALL_ANSWER, kind: str = "file"
) -> list[str]:
    """Return which of `NAME[@TAG]`, oldest first, would go. Each has a holder of the same name."""
    entries = []
    for number, text in enumerate(names):
        name, _, tag = text.partition("@")
        node = NamedNode(text, text)
        entries.append(
            ClusterEntry(name, tag, text, 1, 1, (node,), 0, node, kind=kind, last_change=number)
        )
    client = Mock()
    client.list_cluster_tasks.return_value = ClusterTasks(tuple(entries), ())
    client.send.return_value = probe
    return [entry.entry_id for entry in plan_deletion(client, prefix, count).deleted]


@pytest.mark.parametrize(
    ("keep_last", "deleted"), [(0, ["v1", "v2", DIGEST]), (1, ["v1"]), (2, [])]
)
def test_keep_last_does_not_count_image_that_was_pushed_by_digest(
    keep_last: int, deleted: list[str]
) -> None:
    images = [f"oci/app@{tag}" for tag in ("v1", "v2", DIGEST)]
    assert plan(images, "oci/app", keep_last, kind="index") == [f"oci/app@{tag}" for tag in deleted]


@pytest.mark.parametrize(
    "names",
    [
        "9 10 11",
        "step-9/a step-10/b step-11",
        "e9 e10 e100",
        "epoch=9-step=900.ckpt epoch=10-step=1000.ckpt epoch=11-step=1100.ckpt",
        "epoch=9-loss=0.5.ckpt epoch=10-loss=0.25.ckpt epoch=11-loss=2.ckpt",
        "v1.9.0 v1.10.0 v2",
        "model-08.h5 model-09.h5 model-10.h5",
        "2026-12-31 2027-01-01T08:00:00 2027-01-01T09:00:00",
        "db-20261231_2300.sql db-20270101_0800.sql db-20270101_0900.sql",
        "model@v9 model@v10 model@v11",
    ],
)
def test_keep_last_deletes_oldest_when_names_are_one_series(names: str) -> None:
    series = [f"run/{name}" for name in names.split()]
    assert plan(series, "run/", 2) == series[:1]
    assert plan(series[::-1], "run/", 1) == series[1:2]  # The last by time, and by number, stay.


@pytest.mark.parametrize("tags", ["9f3a a1b2c 0c0d", "old stable latest"])
def test_keep_last_goes_by_time_when_tags_have_no_order(tags: str) -> None:
    series = [f"model@{tag}" for tag in tags.split()]
    assert plan(series, "model", 1) == series[:2]


@pytest.mark.parametrize(
    ("prefix", "names", "deleted"),
    [
        ("step-", "step-1/a step-2/a step-2-best/a step-3/a", "step-1/a"),
        ("step-", "step-1-best/a step-2-best/a step-3-best/a step-4/a", ""),
        ("step-", "step-1-best.pt step-2-best.pt step-3.pt step-4.pt step-5.pt", "step-3.pt"),
        ("step-", "step-1.pt step-1.pt.bak step-2.pt step-3.pt", "step-1.pt"),
        ("step-", "step-2-gpu0.pt step-2-gpu1.pt step-2-gpu2.pt", ""),
        ("step-", "step-2-0.pt step-2-1.pt step-2-2.pt", ""),
        ("c-", "c-1.0.pt c-1.1.pt c-2.0.pt c-2.1.pt c-3.0.pt", "c-1.0.pt c-1.1.pt"),
        ("step-", "step-1 step-1@best step-2 step-3", "step-1"),
        ("", "step-1/a best.pt@acc best.pt@f1 best.pt@loss", ""),
        ("m", "m@v10 m@v11 m@v12 m@v8 m@v9 m@v9-best", "m@v10 m@v8"),
        ("", "resnet50@v1 resnet50@v2 resnet50@v3", "resnet50@v1"),
        ("s", "s1-g0 s1-g1 s2-g0 s2-g1 s3-g0 s3-g1", "s1-g0 s1-g1"),
        ("", "config.yaml notes2.txt step-1/a step-2/a step-3/a latest logs/1.csv", "step-1/a"),
        ("", "config.yaml step-1/a latest logs/1.csv", ""),
        ("", "epoch=1.ckpt epoch=2.ckpt epoch=3.ckpt last.ckpt", "epoch=1.ckpt"),
        ("", "model@v1 model@v2 model@v3 readme", "model@v1"),
        ("resnet50-", "resnet50-1 resnet50-2 resnet50-3", "resnet50-1"),
        ("2027-", "2027-01-01 2027-01-02 2027-01-03", "2027-01-01"),
        ("run-7", "run-7/a run-70/a run-71/a", ""),
    ],
)
def test_keep_last_keeps_what_is_not_an_old_version(prefix: str, names: str, deleted: str) -> None:
    mixed = [f"run/{name}" for name in names.split()]
    assert plan(mixed, f"run/{prefix}", 2) == [f"run/{name}" for name in deleted.split()]


@pytest.mark.parametrize(
    ("names", "better"),
    [
        ("model-1.pt model-2.pt model-3.pt optim-1.pt optim-2.pt", "run/model-"),
        ("0/a 1/a step-1/a step-2/a", "run/step-"),
        ("model@v1 model@v2 notes@v1 notes@v2", "run/model"),
        ("checkpoint-500/a eval_1.json eval_2.json", "run/eval_"),
        ("resnet50-step-1 resnet50-step-2", None),
        ("rank-0-step-1.pt rank-1-step-1.pt", None),
        ("model-00001-of-00002.bin model-00002-of-00002.bin", None),
        ("step-1.pt step-1.json step-2.pt step-2.json", None),
        ("app-a3f9c2e app-0b1d2c3 app-deadbee", None),
        ("main.tar dev.tar", None),
        ("config.yaml latest best/a", None),
        ("checkpoints/step-1/a logs/step-1/a", None),
    ],
)
def test_keep_last_refuses_when_the_series_is_unclear(names: str, better: str | None) -> None:
    mixed = [f"run/{name}" for name in names.split()]
    with pytest.raises(UsageError) as raised:
        plan(mixed, "run/", 1)
    assert plan(mixed, "run/", 0) == mixed
    assert plan(mixed, "run/", len(mixed)) == []
    if better is None:
        assert "the prefix of" not in raised.value.hint
    else:
        assert repr(better) in raised.value.hint
        selected = [name for name in mixed if name.startswith(better)]
        assert plan(selected, better, 1) == selected[:-1]


@pytest.mark.parametrize("field", ["unreachable", "doubtful"])
@pytest.mark.parametrize(
    ("lost", "deleted"),
    [("4/b", "1/a 1/b"), ("3/a 4/b", ""), ("1/a", "2/a 2/b"), ("1/a 2/a 3/a 4/a", "")],
)
def test_keep_last_keeps_and_does_not_count_what_has_no_holder_that_answers(
    field: str, lost: str, deleted: str
) -> None:
    names = [f"run/{step}/{shard}" for step in "1234" for shard in "ab"]
    probe = replace(ALL_ANSWER, **{field: tuple(f"run/{name}" for name in lost.split())})
    assert plan(names, "run/", 2, probe) == [f"run/{name}" for name in deleted.split()]


@pytest.mark.slow
def test_delete_prefix_sends_one_request_for_each_batch(daemon, monkeypatch) -> None:
    monkeypatch.setattr("gossipcache.client.commands.batches.MAX_BATCH_ENTRIES", 3)
    for number in range(5):
        daemon.put(f"run/{number}", b"data")
    with patch.object(daemon.node, "delete_many", wraps=daemon.node.delete_many) as delete_many:
        assert len(daemon.cache.delete_prefix("run/").deleted) == 5
    assert [len(call.args[0]) for call in delete_many.call_args_list] == [1, 3, 1]  # Newest first.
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
