"""Every interface agrees on which `sha256:` names are digests."""

import hashlib
from collections.abc import Callable
from pathlib import Path

import pytest

from gossipcache import Cache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.model.warnings import INCOMPLETE_DIGEST_WARNING
from tests.embedded import EmbeddedDaemon

CONTENT = b"content"
DIGITS = hashlib.sha256(CONTENT).hexdigest()


@pytest.mark.slow
def test_digest_is_one_name_in_either_case(
    cache: Cache, daemon: EmbeddedDaemon, caplog: pytest.LogCaptureFixture
) -> None:
    lower, upper = f"sha256:{DIGITS}", f"sha256:{DIGITS.upper()}"
    assert cache.import_bytes(CONTENT, upper).name == lower
    assert cache.read(lower) == cache.read(upper) == cache.get(upper).read_bytes() == CONTENT
    assert cache.copy(upper, upper, to_tag="v1").name == lower
    filesystem = CacheFileSystem(str(daemon.home.path))
    assert filesystem.cat_file(upper) == CONTENT
    filesystem.rm(upper)
    assert not cache.exists(lower)
    assert INCOMPLETE_DIGEST_WARNING not in caplog.messages


def test_import_and_every_read_warn_when_digest_is_incomplete(
    cache: Cache, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    name = f"sha256:{DIGITS[:12]}"
    assert INCOMPLETE_DIGEST_WARNING in cache.import_bytes(b"other", name).warnings
    assert INCOMPLETE_DIGEST_WARNING in cache.stat(name).warnings
    assert INCOMPLETE_DIGEST_WARNING in cache.export(name, tmp_path / "single").warnings
    for outcome in cache.export_files([(name, tmp_path / "first"), (name, tmp_path / "second")]):
        assert INCOMPLETE_DIGEST_WARNING in outcome.warnings

    def read_open_file(name: str) -> bytes:
        with cache.open(name) as file:
            return file.read()

    reads: list[Callable[[str], object]] = [cache.read, cache.get, read_open_file]
    for read in reads:
        caplog.clear()
        read(name)
        assert caplog.messages.count(INCOMPLETE_DIGEST_WARNING) == 1, read
