from contextlib import suppress

import pytest

from gossipcache.errors import EntryNotFound
from tests.fakes.manifests import TASK
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import BLOB, NEW, OLD, OTHER, SimHarness, list_files


def test_protection_keeps_content_when_last_name_is_deleted(harness: StoreHarness) -> None:
    harness.import_bytes(NEW)
    with (
        suppress(ZeroDivisionError),
        harness.store.catalog.protect(BLOB),
        harness.store.catalog.protect(BLOB),
    ):
        harness.delete()
        assert not harness.store.garbage.has_garbage
        assert harness.store.reader.read_small(BLOB) == NEW
        raise ZeroDivisionError
    assert harness.store.garbage.has_garbage
    harness.store.garbage.collect()
    assert (list_files(harness), harness.store.catalog.used_bytes) == ([], 0)
    with pytest.raises(EntryNotFound):
        harness.store.reader.open(BLOB)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_removal_is_retried_when_disk_refuses_it(sim: SimHarness, is_restarted: bool) -> None:
    sim.import_bytes(NEW)
    sim.import_bytes(OLD, cid="other")
    sim.disk.fail_next("remove")
    sim.store.references.update([TASK, OTHER], lambda _, items: ["deleted" for _ in items])
    assert (sim.store.catalog.list_task_ids(), list_files(sim)) == ([], ["1", "1.meta"])
    sim.reopen() if is_restarted else sim.store.garbage.collect()
    assert list_files(sim) == []
