from contextlib import nullcontext

import pytest

from gossipcache.errors import IntegrityError
from gossipcache.model.ids import BlobId
from gossipcache.transfer.merkle import DigestTree
from tests.fakes.manifests import TASK
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import BLOB, NEW, OTHER, SIGNED, SimHarness, overwrite


@pytest.mark.parametrize(("umask", "mode"), [(0o022, 0o555), (0o077, 0o500)])
def test_prepare_link_refuses_second_mode(harness: StoreHarness, umask: int, mode: int) -> None:
    harness.import_bytes(NEW, executable=True)
    for _ in range(2):
        harness.open_for_link(TASK, umask).close()
    stat = harness.store.files.stat(harness.blob())
    assert stat is not None
    assert stat.mode & 0o777 == mode
    with nullcontext() if umask == 0o077 else pytest.raises(PermissionError):
        harness.open_for_link(TASK, 0o077).close()


def test_edit_of_exported_link_makes_all_names_suspect(
    sim: SimHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    sim.import_bytes(NEW)
    sim.import_bytes(NEW, cid="other")
    load_tree = sim.store.reader.load_tree

    def link_meanwhile(blob_id: BlobId) -> DigestTree:
        sim.open_for_link().close()
        return load_tree(blob_id)

    with monkeypatch.context() as patch:
        patch.setattr(sim.store.reader, "load_tree", link_meanwhile)
        assert sim.store.verifier.verify(BLOB) == ()
    overwrite(sim, sim.content_path(), 0)
    for task_id in (TASK, OTHER):
        with pytest.raises(IntegrityError):
            sim.content(task_id)
    assert sim.store.verifier.verify(BLOB) == (0,)


def test_repair_gets_writable_file_when_link_could_not_be_recorded(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    sim.disk.fail_next("write")
    with pytest.raises(OSError, match="error"):
        sim.open_for_link()
    sim.disk.flip_bit(sim.content_path(), 0)
    assert sim.store.verifier.verify(BLOB) == (0,)
    stat = sim.store.files.stat(sim.begin_download(NEW, SIGNED))
    assert stat is not None
    assert stat.mode & 0o200
