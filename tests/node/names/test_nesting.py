"""Tests that no write puts a name inside a directory, where it would hide a file."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from gossipcache import Cache
from gossipcache.errors import Conflict
from gossipcache.model.ids import MAX_CID_BYTES
from gossipcache.protocol.messages.records import MAX_TASKS_PER_PAGE, ReadRecordsRequest
from gossipcache.testing import cluster
from tests.embedded import EmbeddedDaemon
from tests.fakes.nesting import allow_nested_names
from tests.node.harness import SimCluster, record_requests, run_in_cluster


@pytest.fixture
def cache(daemon: EmbeddedDaemon) -> Iterator[Cache]:
    with Cache(daemon.home.path, start=False) as cache:
        yield cache


@pytest.fixture
def model(tmp_path: Path) -> Path:
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config").write_bytes(b"first")
    return tmp_path / "model"


def list_names(cache: Cache) -> list[str]:
    return [entry.name for entry in cache.list()]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["model/config", "model/new", "model/a/b"])
def test_write_is_refused_when_name_is_inside_directory(
    cache: Cache, model: Path, name: str
) -> None:
    cache.import_file(model)
    cache.import_bytes(b"other", "other")

    for write in (
        lambda: cache.import_bytes(b"fix", name),
        lambda: cache.import_bytes(b"fix", name, replace=True),
        lambda: cache.import_file(model, name),
        lambda: cache.copy("other", name),
        lambda: cache.move("other", name),
        lambda: cache.get_or_create(name, lambda _: pytest.fail("its result would be refused")),
    ):
        with pytest.raises(Conflict):
            write()

    assert list_names(cache) == ["model", "other"]
    assert cache.read("model/config") == b"first"


@pytest.mark.slow
def test_directory_is_refused_when_it_would_enclose_name(cache: Cache, model: Path) -> None:
    cache.import_file(model, "other")
    cache.import_file(model)
    cache.import_bytes(b"file", "model", replace=True)
    cache.import_bytes(b"own", "model/a/b")

    with pytest.raises(Conflict):
        cache.import_file(model, replace=True)
    with pytest.raises(Conflict):
        cache.move("other", "model", replace=True)
    with pytest.raises(Conflict):
        cache.rollback("model")

    assert cache.read("model") == b"file"
    cache.delete("model/a/b")
    cache.rollback("model")
    assert cache.read("model/config") == b"first"


@pytest.mark.slow
def test_directory_is_refused_when_enclosed_name_is_on_later_page(
    cache: Cache, model: Path
) -> None:
    others = [(model / "config", f"model/{number}") for number in range(MAX_TASKS_PER_PAGE + 1)]
    cache.import_files(others, tag="v1")
    cache.import_bytes(b"own", "model/last")

    with pytest.raises(Conflict):
        cache.import_file(model)


@pytest.mark.slow
def test_names_coexist_with_directory_when_they_hide_nothing(cache: Cache, model: Path) -> None:
    names = [("model/", ""), ("model//a", ""), ("model-2/config", ""), ("model/config", "v1")]
    cache.import_file(model)
    for name, tag in names:
        cache.import_bytes(b"" if name.endswith("/") else b"own", name, tag)

    (model / "config").write_bytes(b"second")
    cache.import_file(model, replace=True)
    cache.import_file(model, "x" * MAX_CID_BYTES)

    assert cache.read("model/config") == b"second"


@pytest.mark.slow
def test_hiding_name_can_be_read_replaced_and_deleted(cache: Cache, model: Path) -> None:
    cache.import_file(model)
    with allow_nested_names():
        cache.import_bytes(b"own", "model/config")

    assert cache.import_file(model).already_present
    cache.import_bytes(b"own again", "model/config", replace=True)
    assert cache.read("model/config") == b"own again"
    (model / "config").write_bytes(b"second")
    with pytest.raises(Conflict):
        cache.import_file(model, replace=True)

    cache.delete("model/config")
    cache.import_file(model, replace=True)
    assert cache.read("model/config") == b"second"


@pytest.mark.slow
def test_get_or_create_keeps_result_when_directory_is_refused(
    cache: Cache, caplog: pytest.LogCaptureFixture
) -> None:
    def create(path: Path) -> None:
        path.mkdir()
        (path / "result").write_bytes(b"took hours")

    cache.import_bytes(b"own", "run/log")

    path = cache.get_or_create("run", create)

    assert "run/log" in caplog.text
    assert (path / "result").read_bytes() == b"took hours"
    assert list_names(cache) == ["run/log"]


@pytest.mark.slow
def test_other_machine_refuses_both_orders(model: Path) -> None:
    with cluster(nodes=2) as (one, two):
        one.import_file(model)
        one.import_bytes(b"own", "folder/config")
        with pytest.raises(Conflict):
            two.import_bytes(b"fix", "model/config")
        with pytest.raises(Conflict):
            two.import_file(model, "folder")


@pytest.mark.slow
def test_checks_hold_when_one_of_two_nodes_is_off() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_tree("n1", "model", {"config": b"first"})
        await world.import_content("n1", "folder/config", 10)
        await world.kill("n1")
        await trio.sleep(60)
        await world.import_tree("n0", "provisional", {"config": b"first"})
        await world.import_content("n0", "free/config", 10)

        for name in ("model/config", "provisional/config"):
            with pytest.raises(Conflict):
                await world.import_content("n0", name, 10)
        for name in ("folder", "free"):
            with pytest.raises(Conflict):
                await world.import_tree("n0", name, {"config": b"first"})

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_import_reads_parents_together_with_its_name() -> None:
    async def test(world: SimCluster) -> None:
        with record_requests(world, "n3", ReadRecordsRequest) as requests:
            await world.import_content("n3", "a/b/c", 10)
        assert [len(request.task_ids) for request in requests] == [3]

    run_in_cluster(test, peers=1, prefixes=["a/"])
