import errno
import os

import pytest

from gossipcache.errors import IntegrityError
from tests.fakes.manifests import PIECE, manifest_for
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import (
    BLOB,
    NEW,
    SIGNED,
    SimHarness,
    borrow,
    complete_download,
    overwrite,
    write_download,
)


def test_verify_drops_only_corrupt_pieces(harness: StoreHarness) -> None:
    harness.import_bytes(NEW)
    overwrite(harness, harness.content_path(), PIECE - 1)
    with pytest.raises(IntegrityError):
        harness.store.reader.read_small(BLOB)
    assert harness.store.verifier.verify(BLOB) == (0, 1)
    harness.download(NEW, SIGNED, [1])
    assert harness.store.verifier.verify(BLOB) == ()
    assert (list(harness.blob().have), harness.blob().has_lost_pieces) == ([1, 2], True)
    complete_download(harness, NEW, SIGNED)
    assert (harness.content(), harness.blob().has_lost_pieces) == (NEW, False)


def test_verify_keeps_only_durable_pieces_when_written_blob_is_corrupt(sim: SimHarness) -> None:
    sim.begin_download(NEW, SIGNED)
    sim.download(NEW, SIGNED, [0, 1])
    write_download(sim, NEW, SIGNED)
    sim.disk.flip_bit(sim.content_path(), 0)
    assert sim.store.verifier.verify(BLOB) == (0,)
    assert list(sim.blob().have) == [1]


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.EACCES])
def test_verify_changes_nothing_when_disk_is_out(sim: SimHarness, code: int) -> None:
    sim.import_bytes(NEW)
    before = sim.blob()
    sim.disk.fail_next("read", code, count=100)
    with pytest.raises(OSError, match=os.strerror(code)):
        sim.store.verifier.verify(BLOB)
    assert sim.blob() == before


def test_verify_digest_remembers_only_true_claims(sim: SimHarness) -> None:
    complete_download(sim, NEW, SIGNED)
    with pytest.raises(IntegrityError):
        sim.store.verifier.verify_digest(manifest_for(NEW, digest=f"sha256:{0:064}").manifest)
    sim.store.verifier.verify_digest(SIGNED.manifest)
    assert sim.blob().digests == (SIGNED.manifest.digest,)


@pytest.mark.parametrize("content", [NEW, b""], ids=["data", "empty"])
@pytest.mark.parametrize("is_full", [False, True])
def test_verify_recovers_content_when_borrowed_file_has_grown(
    sim: SimHarness, content: bytes, is_full: bool
) -> None:
    overwrite(sim, path := borrow(sim, content), len(content), b"more")
    with pytest.raises(IntegrityError):
        sim.content()
    sim.store.quota.limit_bytes = 0 if is_full else 10**6
    assert sim.store.verifier.verify(sim.blob().blob_id) == ()
    assert sim.blob().have.complete
    assert sim.blob().is_complete == (not is_full or not content)
    sim.store.quota.limit_bytes = 10**6
    complete_download(sim, content, sim.manifest())
    assert (sim.content(), sim.read(path)) == (content, content + b"more")
