"""End-to-end tests for a cluster of two that has lost one machine."""

import json
from pathlib import Path

import pytest
import trio

from gossipcache import AsyncCache, Cache, testing
from gossipcache.errors import PartialFailure, QuorumLost
from gossipcache.model.warnings import NO_QUORUM_WARNING, OFFLINE_CAUSE, WARNING_HEADER
from tests.batches import list_error_types
from tests.e2e.cluster import create_cluster, random_file, wait_until
from tests.gateway.conftest import GatewayClient

READS = ("get", "read", "files", "exists", "stat", "history", "push", "list", "delete_prefix")


def check_consistent_reads_fail(home: Path, output: Path) -> None:
    cache = Cache(home, consistent=True)
    for method in (*READS, "open"):
        with pytest.raises(QuorumLost):
            getattr(cache, method)("model")
    with pytest.raises(QuorumLost):
        cache.export("model", output)
    with pytest.raises(QuorumLost):
        cache.get_or_create("model", Path.touch)
    assert list_error_types(cache.export_files, [("model", output)]) == [QuorumLost]


async def check_consistent_async_reads_fail(home: Path, output: Path) -> None:
    cache = AsyncCache(home, consistent=True)
    for method in READS:
        with pytest.raises(QuorumLost):
            await getattr(cache, method)("model")
    with pytest.raises(PartialFailure) as caught:
        await cache.export_files([("model", output)])
    assert list(map(type, caught.value.outcomes)) == [QuorumLost]
    with trio.move_on_after(1) as scope:
        await anext(cache.watch("model"))
    assert scope.cancelled_caught, "the provisional version is not reported"


@pytest.mark.slow
def test_survivor_warns_until_other_machine_is_forgotten(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    old, new = (random_file(tmp_path / name, 200_000) for name in ("old", "new"))
    with create_cluster(tmp_path / "nodes") as cluster:
        lost, survivor = cluster.start(2)
        wait_until(lambda: len(lost.ring("model")["schedulers"]) == 2, "both keep records")
        lost.import_file(old, "model", copies=2)
        lost.kill()
        warning = NO_QUORUM_WARNING.replace(OFFLINE_CAUSE, f"{lost.name} is offline")

        imported = survivor.run("import", "-i", "model", "--replace", str(new))
        assert (imported.returncode, imported.stderr) == (0, f"warning: {warning}\n")
        exported = survivor.run("export", "model", str(tmp_path / "out"), "--json")
        assert json.loads(exported.stdout)["warnings"] == [warning]
        assert (tmp_path / "out").read_bytes() == new.read_bytes()
        for command in (("stat", "model"), ("history", "model"), ("ls",)):
            assert survivor.run(*command).stderr == f"warning: {warning}\n"
        several = survivor.run("import", "--copies", "2", str(old), str(new))
        assert (several.returncode, several.stderr) == (0, f"warning: {warning}\n")
        conditional = survivor.run("import", "-i", "new", "--if-digest", "none", str(new))
        assert conditional.returncode == QuorumLost.exit_code
        assert f"{lost.name} is offline" in conditional.stderr
        assert Cache(survivor.home.path).read("model") == new.read_bytes()
        assert warning in caplog.messages
        check_consistent_reads_fail(survivor.home.path, tmp_path / "refused")
        trio.run(check_consistent_async_reads_fail, survivor.home.path, tmp_path / "refused")
        assert survivor.run("stat", "model", "--consistent").returncode == QuorumLost.exit_code

        assert survivor.run("cluster", "forget", lost.name).returncode == 0
        assert survivor.run("stat", "model", "--consistent").returncode == 0
        assert next(Cache(survivor.home.path, consistent=True).watch("model")).digest
        assert survivor.run("delete", "model").returncode == 0


@pytest.mark.slow
def test_unconditional_commands_work_with_one_warning(tmp_path: Path) -> None:
    old, new = (random_file(tmp_path / name, 200_000) for name in ("old", "new"))
    with create_cluster(tmp_path / "nodes") as cluster:
        lost, survivor = cluster.start(2)
        wait_until(lambda: len(lost.ring("model")["schedulers"]) == 2, "both keep records")
        # Enough steps for their deletions to overlap, which must not change the warnings.
        for name in ("model", *(f"step-0{number}" for number in range(20))):
            lost.import_file(old, name, copies=2)
        lost.kill()
        warning = NO_QUORUM_WARNING.replace(OFFLINE_CAUSE, f"{lost.name} is offline")
        for command in (
            f"import -i model --replace {new}",
            "rollback model",
            "cp model copy",
            "mv copy step-30",
            "push model --to all",
            "delete --prefix step- --keep-last 1",
            "delete model",
        ):
            result = survivor.run(*command.split())
            assert (result.returncode, result.stderr) == (0, f"warning: {warning}\n"), command
        assert [task.name for task in Cache(survivor.home.path).list()] == ["step-30"]


@pytest.mark.slow
@pytest.mark.parametrize("path", ["/cache/file", "/s3/bucket/file"])
def test_gateway_puts_and_deletes_with_one_warning(path: str) -> None:
    with testing.cluster(nodes=2, settings={"gateway.listen": "127.0.0.1:0"}) as (lost, survivor):
        gateway = GatewayClient(survivor)
        assert gateway("PUT", path, b"old").status in (200, 201)
        lost.kill()
        for response in (gateway("PUT", path, b"new"), gateway("DELETE", path)):
            assert response.status < 300
            assert response.headers[WARNING_HEADER].count(" is offline") == 1
        assert gateway("GET", path).status == 404


@pytest.mark.slow
def test_forget_warns_about_files_that_only_lost_machine_had(tmp_path: Path) -> None:
    with create_cluster(tmp_path / "nodes") as cluster:
        lost, survivor = cluster.start(2)
        wait_until(lambda: len(lost.ring("model")["schedulers"]) == 2, "both keep records")
        lost.import_file(random_file(tmp_path / "a", 200_000), "single")
        lost.import_file(random_file(tmp_path / "b", 200_000), "double", copies=2)
        lost.kill()
        wait_until(lambda: "offline" in survivor.run("status").stdout, "the loss is noticed")
        forgotten = survivor.run("cluster", "forget", lost.name)
        assert forgotten.returncode == 0
        assert "single" in forgotten.stderr
        assert "double" not in forgotten.stderr


@pytest.mark.slow
def test_repeated_import_survives_changes_that_did_not_see_it(tmp_path: Path) -> None:
    kept, offline = (random_file(tmp_path / name, 1000) for name in ("kept", "offline"))
    with create_cluster(tmp_path / "nodes") as cluster:
        first, second = cluster.start(2)
        wait_until(lambda: len(first.ring("deleted")["schedulers"]) == 2, "both keep records")
        for cid in ("deleted", "replaced"):
            first.import_file(kept, cid)
        second.kill()
        first.delete("deleted")
        first.import_file(offline, "replaced", replace=True)
        first.kill()

        cluster.restart(second)
        assert second.import_file(kept, "deleted")["already_present"]
        assert second.import_file(kept, "replaced", replace=True)["already_present"]
        cluster.restart(first)

        cache = Cache(first.home.path)
        wait_until(lambda: len(cache.list("replaced")) == 2, "one write is a conflict copy")
        # Neither write had a quorum, so the one that is replayed first keeps the name.
        contents = {cache.read("replaced", tag=entry.tag) for entry in cache.list("replaced")}
        assert contents == {kept.read_bytes(), offline.read_bytes()}
        wait_until(lambda: cache.exists("deleted"), "the import outlives the deletion")
        assert cache.read("deleted") == kept.read_bytes()


@pytest.mark.slow
def test_later_replace_takes_name_from_repeated_import(tmp_path: Path) -> None:
    old, new = (random_file(tmp_path / name, 1000) for name in ("old", "new"))
    with create_cluster(tmp_path / "nodes") as cluster:
        first, second = cluster.start(2)
        wait_until(lambda: len(first.ring("one")["schedulers"]) == 2, "both keep records")
        for cid in ("one", "two"):
            first.import_file(old, cid, copies=2)
        # Either machine may replay first, so they swap roles for the second name.
        first.kill()
        assert second.import_file(old, "one")["already_present"]
        second.kill()
        cluster.restart(first)
        first.import_file(new, "one", replace=True)
        assert first.import_file(old, "two")["already_present"]
        first.kill()
        cluster.restart(second)
        second.import_file(new, "two", replace=True)
        cluster.restart(first)

        cache = Cache(first.home.path)
        wait_until(lambda: len(cache.list()) == 4, "each name has a conflict copy")
        wait_until(
            lambda: cache.read("one") == cache.read("two") == new.read_bytes(), "the replaces win"
        )
        copies = [cache.read(entry.name, tag=entry.tag) for entry in cache.list() if entry.tag]
        assert copies == [old.read_bytes()] * 2
