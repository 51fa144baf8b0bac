"""Tests that root, whom no mode stops, cannot destroy a needed copy by writing to a checkout."""

import os
from pathlib import Path
from random import Random

import pytest

from gossipcache import Cache
from gossipcache.protocol.blob import LARGE_FILE_BYTES
from tests.embedded import EmbeddedDaemon

pytestmark = pytest.mark.slow

CONTENT = Random(0).randbytes(LARGE_FILE_BYTES)


@pytest.fixture(params=["file", "directory"])
def source(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    if os.geteuid():
        pytest.skip("needs root")
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "weights").write_bytes(CONTENT)
    return tmp_path / ("model" if request.param == "directory" else "model/weights")


def get_weights(cache: Cache) -> Path:
    path = cache.get("model")
    return path / "weights" if path.is_dir() else path


def overwrite_and_get(cache: Cache) -> bytes:
    get_weights(cache).write_bytes(b"fine-tuned")
    return get_weights(cache).read_bytes()


def test_get_does_not_link_import(daemon: EmbeddedDaemon, source: Path) -> None:
    daemon.cache.import_file(source, "model")
    assert overwrite_and_get(daemon.cache) == CONTENT


def test_get_replaces_links_of_earlier_build(
    daemon: EmbeddedDaemon, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.cache.import_file(source, "model")
    with monkeypatch.context() as patch:
        patch.setattr("gossipcache.client.library.cache.has_links", lambda _path: False)
        assert get_weights(daemon.cache).stat().st_nlink == 2
    assert overwrite_and_get(daemon.cache) == CONTENT


def test_linked_download_is_copied_before_its_source_relies_on_it(
    daemon: EmbeddedDaemon, source: Path
) -> None:
    peer = daemon.add_peer()
    daemon.cache.import_file(source, "model")
    weights = get_weights(peer.cache)
    assert weights.stat().st_nlink == 2
    daemon.cache.delete("model", local=True)
    weights.write_bytes(b"fine-tuned")
    assert get_weights(peer.cache).read_bytes() == CONTENT


def test_get_replaces_links_when_other_copy_is_lost(daemon: EmbeddedDaemon, source: Path) -> None:
    peer = daemon.add_peer()
    daemon.cache.import_file(source, "model")
    assert get_weights(peer.cache).stat().st_nlink == 2
    daemon.cache.delete("model", local=True, force=True)
    assert overwrite_and_get(peer.cache) == CONTENT


def test_get_does_not_link_download_that_counts_as_a_copy(
    daemon: EmbeddedDaemon, source: Path
) -> None:
    peer = daemon.add_peer()
    daemon.cache.import_file(source, "model", copies=2)
    assert get_weights(peer.cache).stat().st_nlink == 1


@pytest.mark.parametrize("has_other_file", [False, True])
def test_import_shares_no_file_that_root_has_linked(
    daemon: EmbeddedDaemon, source: Path, has_other_file: bool
) -> None:
    peer = daemon.add_peer()
    daemon.cache.import_file(source, "model")
    linked = get_weights(peer.cache)
    assert linked.stat().st_nlink == 2
    if has_other_file and source.is_dir():
        (source / "other").touch()
    peer.cache.import_file(source, "own")

    linked.write_bytes(b"fine-tuned")

    assert peer.cache.read("own/weights" if source.is_dir() else "own", timeout_s=10) == CONTENT
