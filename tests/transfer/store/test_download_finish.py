import errno
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import PurePath

import pytest

from gossipcache.errors import IntegrityError, NoSpace
from gossipcache.transfer.store.download_finish import MIN_DETACHED_LEAVES
from tests.fakes.manifests import PIECE, manifest_for, random_content
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import (
    BLOB,
    NEW,
    OLD,
    SIGNED,
    SimHarness,
    check_invariants,
    truncate,
    write_download,
)


def test_download_is_readable_before_any_sync(sim: SimHarness) -> None:
    sim.run_during("sync", lambda: pytest.fail("waited for the disk"))
    sim.begin_download(NEW, SIGNED)
    write_download(sim, NEW, SIGNED)
    assert sim.store.verifier.verify(BLOB) == ()
    assert (sim.blob().state, sim.blob().durable.count, sim.content()) == ("written", 0, NEW)


@pytest.mark.parametrize(("code", "error"), [(errno.EIO, OSError), (errno.ENOSPC, NoSpace)])
def test_sync_download_drops_pieces_when_sync_fails(
    sim: SimHarness, code: int, error: type[Exception]
) -> None:
    write_download(sim, NEW, SIGNED)
    sim.disk.fail_next("sync", code, count=10)
    with pytest.raises(error):
        sim.store.finisher.sync_download(BLOB)
    assert (sim.blob().state, sim.blob().have.count) == ("partial", 0)


def test_finish_download_fails_when_file_was_truncated(sim: SimHarness) -> None:
    sim.begin_download(NEW, SIGNED)
    sim.write(NEW, SIGNED, [0, 1, 2])
    truncate(sim, sim.content_path(), 1)
    with pytest.raises(IntegrityError):
        sim.store.finisher.finish_download(BLOB)


def test_checkpoint_loses_no_piece_when_threads_race(os_harness: StoreHarness) -> None:
    content = random_content(40 * PIECE)
    signed = manifest_for(content)
    os_harness.begin_download(content, signed)
    with ThreadPoolExecutor(8) as workers:
        list(workers.map(lambda index: os_harness.download(content, signed, [index]), range(40)))
    assert os_harness.blob().durable.complete
    assert os_harness.content() == content


def test_checkpoint_claims_nothing_for_new_version_when_task_is_replaced(sim: SimHarness) -> None:
    old = manifest_for(OLD)
    sim.begin_download(OLD, old)
    sim.run_during("sync", lambda: sim.begin_download(NEW, manifest_for(NEW, generation=2)))
    sim.download(OLD, old, [0])
    assert (sim.blob().blob_id, sim.blob().have.count) == (BLOB, 0)
    check_invariants(sim)


@pytest.mark.parametrize("does_copy_fail", [False, True])
def test_abort_download_forgets_detached_file_and_spares_output(
    sim: SimHarness, does_copy_fail: bool
) -> None:
    sim.disk.medium.supports_reflinks = False
    content = random_content(MIN_DETACHED_LEAVES * PIECE)
    signed = manifest_for(content)
    blob = sim.begin_download(content, signed)
    sim.download(content, signed, [0])
    sim.write(content, signed, list(range(1, MIN_DETACHED_LEAVES)))
    stat = sim.store.files.stat(blob)
    assert stat is not None
    sim.store.finisher.finish_download(signed.blob_id, output_device=stat.device)
    detached_path, output = sim.content_path(), PurePath("/output")
    with closing(sim.disk.open(detached_path, "read")) as file:
        sim.disk.link(file, output)

    if does_copy_fail:
        sim.disk.fail_next("write", errno.ENOSPC)
        with pytest.raises(NoSpace):
            sim.store.finisher.sync_download(signed.blob_id)
    else:
        sim.store.finisher.abort_download(signed.blob_id)

    assert (sim.blob().state, sim.blob().have.count) == ("partial", 0)
    assert sim.store.finisher.claim_movable_files(signed.blob_id) == {}
    assert (sim.disk.get_file(detached_path), sim.disk.get_file(output)) == (None, content)


def test_detached_file_can_be_claimed_only_once(sim: SimHarness) -> None:
    sim.disk.medium.supports_reflinks = False
    content = random_content(MIN_DETACHED_LEAVES * PIECE)
    signed = manifest_for(content)
    blob = sim.begin_download(content, signed)
    sim.write(content, signed, blob.have.missing())
    stat = sim.store.files.stat(blob)
    assert stat is not None
    sim.store.finisher.finish_download(signed.blob_id, output_device=stat.device)
    assert sim.store.finisher.claim_movable_files(signed.blob_id) == {0: sim.content_path()}
    assert sim.store.finisher.claim_movable_files(signed.blob_id) == {}
    sim.store.finisher.sync_download(signed.blob_id)
