"""End-to-end tests for a cluster of two that has lost one machine."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.errors import QuorumLost
from gossipcache.model.warnings import PROVISIONAL_WRITE_WARNING, STALE_READ_WARNING
from tests.e2e.cluster import create_cluster, random_file, wait_until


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

        imported = survivor.run("import", "-i", "model", "--replace", str(new))
        assert (imported.returncode, imported.stderr.count(PROVISIONAL_WRITE_WARNING)) == (0, 1)
        exported = survivor.run("export", "model", str(tmp_path / "out"), "--json")
        assert json.loads(exported.stdout)["warnings"] == [STALE_READ_WARNING]
        assert (tmp_path / "out").read_bytes() == new.read_bytes()
        for command in (("stat", "model"), ("history", "model"), ("ls", "--all")):
            assert survivor.run(*command).stderr.count(STALE_READ_WARNING) == 1
        assert Cache(survivor.home.path).read("model") == new.read_bytes()
        assert STALE_READ_WARNING in caplog.messages
        with pytest.raises(QuorumLost):
            Cache(survivor.home.path, consistent=True).read("model")
        for refused in ("stat model --consistent", "delete model", "mv model x"):
            assert survivor.run(*refused.split()).returncode == QuorumLost.exit_code

        assert survivor.run("cluster", "forget", lost.name).returncode == 0
        assert survivor.run("stat", "model", "--consistent").returncode == 0
        assert survivor.run("delete", "model").returncode == 0
