from contextlib import closing
from pathlib import PurePath

import pytest

from gossipcache.errors import NoSpace
from gossipcache.transfer.store.link_meter import MAX_UNTHROTTLED_FILES
from tests.fakes.manifests import PIECE, make_reference, manifest_for_ingest, random_content
from tests.transfer.samples import StoreHarness, ingest
from tests.transfer.store.support import NEW, SimHarness


def borrow(harness: StoreHarness, path: PurePath, cid: str = "a cid") -> None:
    staging = harness.store.stage()
    ingested = ingest(harness.disk, staging, path, leaf_size=PIECE, link=True)
    harness.commit_staged(make_reference(manifest_for_ingest(ingested, cid=cid)), ingested, staging)


def export_link(harness: StoreHarness) -> PurePath:
    output = harness.root / "output"
    with closing(harness.open_for_link()) as file:
        harness.disk.link(file, output)
    harness.store.link_meter.measure()
    return output


def count_charged_bytes(harness: StoreHarness) -> int:
    """Return what counts against the quota, after a refresh."""
    harness.store.link_meter.refresh()
    return harness.store.quota.get_excess_bytes() + harness.store.quota.limit_bytes


@pytest.mark.parametrize("is_restarted", [False, True])
def test_borrowed_file_is_charged_when_user_replaces_it(
    harness: StoreHarness, is_restarted: bool
) -> None:
    borrow(harness, harness.write_source("source", NEW))
    assert count_charged_bytes(harness) == 0
    harness.write_source("source", b"the next version")
    if is_restarted:
        harness.store.close()
        harness.reopen()
        assert harness.store.catalog.used_bytes >= len(NEW)
    charged_bytes, blob = count_charged_bytes(harness), harness.blob()
    assert harness.store.catalog.count_own_bytes(blob) == charged_bytes >= len(NEW)
    harness.delete()
    assert harness.store.catalog.used_bytes == 0
    assert harness.store.catalog.count_own_bytes(blob) == charged_bytes


def test_exported_file_is_charged_when_user_deletes_output(harness: StoreHarness) -> None:
    harness.import_bytes(NEW)
    output = export_link(harness)
    assert count_charged_bytes(harness) == 0
    harness.disk.remove(output)
    assert count_charged_bytes(harness) >= len(NEW)
    assert not harness.store.catalog.exported_blobs


def test_exported_file_is_charged_once_when_its_other_link_is_borrowed(sim: SimHarness) -> None:
    sim.import_bytes(NEW)
    used_bytes, output = sim.store.catalog.used_bytes, export_link(sim)
    with closing(sim.disk.open(sim.content_path(), "read")) as file:
        sim.disk.set_mode(output, file.stat().mode | 0o200)
    with closing(sim.disk.open(output, "write")) as file:
        file.write_at(0, b"other content")
    borrow(sim, output, "other")
    assert count_charged_bytes(sim) == 0
    sim.disk.remove(output)
    assert count_charged_bytes(sim) == used_bytes


def test_abandoned_file_keeps_out_everything_but_linked_import(sim: SimHarness) -> None:
    sim.store.quota.limit_bytes = PIECE
    path = sim.write_source("source", NEW)
    borrow(sim, path)
    sim.disk.remove(path)
    sim.store.link_meter.refresh()
    with pytest.raises(NoSpace):
        sim.store.quota.reserve(1)
    sim.store.quota.reserve(PIECE, is_linked_import=True)
    with pytest.raises(NoSpace):
        sim.store.quota.reserve(1, is_linked_import=True)


def test_refresh_is_throttled_when_many_files_are_linked(sim: SimHarness) -> None:
    for index in range(2 * MAX_UNTHROTTLED_FILES):
        path = sim.write_source(f"source-{index}", random_content(100, seed=index))
        borrow(sim, path, path.name)
    assert count_charged_bytes(sim) == 0
    sim.disk.remove(path)
    assert count_charged_bytes(sim) == 0
    sim.now += 1
    assert count_charged_bytes(sim) > 0
