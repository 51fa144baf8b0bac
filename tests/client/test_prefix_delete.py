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
        "500 10k 1M",
        "epoch=9-loss=0.25.ckpt epoch=10-loss=-1e-05.ckpt epoch=10-loss=2-v1.ckpt",
        "v1.9 v1.10.0-rc1 v2.0.0.dev3",
        "2026-12-31 2027-01-01T08:00:00Z 2027-01-02T08:00:00+01:00",
        "db-31Dec2026.sql db-01Jan2027.sql db-2027-February-01.sql",
        "sunday monday tuesday",
        "0330-CET 0331-CEST 0401-CEST",
        "a3f9c2e/bin 1234567/bin deadbee/bin",
        "app-0fa1.tar app-beef.tar app-9912.tar",
        "f47ac10b-58cc-4372-a567-0e02b2c3d479 1e4d-abcd-ef00 00000000-face-4000-8000-123456789012",
        "run-3kx9zq1m run-kxqzmwpa run-p0o8uuw7",
        "x_9Qk-Zr2w Ab-c3D_efG -0aZ_yy8Tq",
        "model@v1 model@stable model@latest",
        "v1.0.0 v1.0.0-2-g12ab9f0 v1.1.0-1-gbeef123",
        "1.0.0 1.1.0-beta 1.1.0",
        "loss=0.5.pt loss=nan.pt loss=0.4.pt",
        "rank-0-step-1.pt rank-0-step-2.pt rank-0-step-3.pt",
        "main.tar dev.tar fix.tar",
        "main/model.bin dev/model.bin fix/model.bin",
    ],
)
def test_keep_last_deletes_oldest_when_names_are_one_series(names: str) -> None:
    series = [f"run/{name}" for name in names.split()]
    assert plan(series, "run/", 2) == series[:1]


@pytest.mark.parametrize(
    ("names", "better"),
    [
        ("config.yaml step-1/a step-2/a latest logs/1.csv", "run/step-"),
        ("step-1/a latest", "run/step-"),
        ("model-1.pt model-2.pt model-3.pt optim-1.pt optim-2.pt", "run/model-"),
        ("epoch=1.ckpt epoch=2.ckpt last.ckpt", "run/epoch="),
        ("checkpoints/1/a checkpoints/2/a logs/out", "run/checkpoints/"),
        ("app-a3f9c2e app-0b1d2c3 readme", "run/app-"),
        ("model@v1 model@v2 readme", "run/model"),
        ("config.yaml 1/a 2/a latest logs/1.csv", None),
        ("a3f9c2 0b1d2c latest", None),
        ("2027-01-01/a 2027-01-02/a current/a", None),
        ("step-1.pt step-1.json step-2.pt step-2.json", None),
        ("config.yaml latest best/a", None),
        ("weights latest config README", None),
        ("checkpoints/step-1/a logs/step-1/a", "run/checkpoints/step-"),
        ("checkpoints/config.json checkpoints/model.pt logs/config.json", None),
        ("step-1-rank-0.pt step-1-rank-1.pt step-2-rank-0.pt", None),
        ("model-00001-of-00002.safetensors model-00002-of-00002.safetensors", None),
    ],
)
def test_keep_last_refuses_when_names_are_not_one_series(names: str, better: str | None) -> None:
    mixed = [f"run/{name}" for name in names.split()]
    with pytest.raises(UsageError) as raised:
        plan(mixed, "run/", 1)
    assert plan(mixed, "run/", 0) == mixed
    if better is None:
        assert "such as" not in raised.value.hint
    else:
        assert raised.value.hint.endswith(repr(better))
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
