import pytest

from gossipcache.errors import EntryNotFound, IntegrityError
from tests.fakes.manifests import PIECE, manifest_for, random_content
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import (
    BLOB,
    NEW,
    OTHER,
    SIGNED,
    SIZES,
    SimHarness,
    borrow,
    check_invariants,
    complete_download,
    overwrite,
    truncate,
)


@pytest.mark.parametrize("size", SIZES)
def test_download_resumes_after_restart(harness: StoreHarness, size: int) -> None:
    content = random_content(size)
    signed = manifest_for(content)
    half = list(range(signed.manifest.piece_count // 2))
    harness.begin_download(content, signed)
    harness.download(content, signed, half)
    harness.reopen()
    blob = harness.begin_download(content, signed)
    assert (blob.state, list(blob.have)) == ("partial", half)
    with pytest.raises(EntryNotFound):
        harness.store.reader.open_complete(signed.blob_id)
    complete_download(harness, content, signed)
    harness.reopen()
    assert (harness.blob().state, harness.content()) == ("complete", content)


@pytest.mark.parametrize("operation", ["create", "sync"])
def test_download_yields_to_concurrent_import(sim: SimHarness, operation: str) -> None:
    sim.run_during(operation, lambda: sim.import_bytes(NEW, cid="other"))
    complete_download(sim, NEW, SIGNED)
    assert sim.content() == sim.content(OTHER) == NEW
    check_invariants(sim)


def test_download_never_writes_to_borrowed_file(harness: StoreHarness) -> None:
    path = borrow(harness)
    assert harness.store.catalog.used_bytes == 0
    overwrite(harness, path, PIECE, b"edit")
    with pytest.raises(IntegrityError):
        harness.content()
    assert harness.store.verifier.verify(BLOB) == (1,)
    truncate(harness, path, 2 * PIECE)
    edited = harness.read(path)
    assert list(harness.begin_download(NEW, SIGNED).have) == [0]
    complete_download(harness, NEW, SIGNED)
    assert (harness.content(), harness.read(path)) == (NEW, edited)
    assert harness.store.catalog.used_bytes >= len(NEW)
