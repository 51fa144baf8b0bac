"""Kill the process, or cut the power, at every step of every operation."""

import random
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from itertools import count

import pytest

from gossipcache.errors import GossipcacheError, IntegrityError, UnsupportedVersion
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId
from gossipcache.transfer.store.recovery import FORMAT_VERSION
from gossipcache.transfer.store.rows import Reference
from sim.storage.inodes import Defect
from sim.storage.volume import DiskCrashed
from tests.fakes.manifests import TASK, make_deletion, manifest_for
from tests.transfer.store.support import (
    HOME,
    MODEL,
    NEW,
    OLD,
    OTHER,
    TUNED_MODEL,
    SimHarness,
    build_directory,
    check_invariants,
    complete_download,
    corrupt_catalog,
    get_segment_path,
    import_pack,
    list_files,
    make_blob,
    make_pending,
    mark_pending,
    overwrite,
    refer_to,
    write_download,
)

SIGNED = manifest_for(NEW, cid="other")
Step = Callable[[SimHarness], object]


def import_file(sim: SimHarness) -> None:
    sim.import_bytes(OLD)


def import_packed(sim: SimHarness) -> None:
    import_pack(sim, {"a cid": OLD, "neighbor": b"x"})


def import_borrowed(sim: SimHarness) -> None:
    sim.disk.put_file(HOME / "source", OLD)
    sim.import_linked(HOME / "source")


def link(sim: SimHarness, task_id: TaskId = TASK) -> None:
    sim.disk.remove(HOME / "out")
    with closing(sim.open_for_link(task_id)) as file:
        sim.disk.link(file, HOME / "out")


def download_in_steps(sim: SimHarness) -> None:
    sim.begin_download(NEW, SIGNED)
    for index in (2, 0, 1):
        sim.download(NEW, SIGNED, [index])
    complete_download(sim, NEW, SIGNED)


def download_and_link(sim: SimHarness) -> None:
    sim.begin_download(NEW, SIGNED)
    sim.download(NEW, SIGNED, [1])
    write_download(sim, NEW, SIGNED)
    link(sim, OTHER)
    sim.store.finisher.sync_download(SIGNED.blob_id)


def publish_replacement(sim: SimHarness) -> None:
    sim.commit([make_pending(NEW, generation=2)], [make_blob(NEW)])
    sim.commit([refer_to(NEW, generation=2)])


def delete_everywhere(sim: SimHarness) -> None:
    sim.store.references.add_deletions([make_deletion(manifest_for(OLD))])
    sim.delete()


def damage(sim: SimHarness) -> None:
    overwrite(sim, sim.content_path(), 3)
    sim.store.verifier.verify(sim.blob().blob_id)


def repair(sim: SimHarness) -> None:
    complete_download(sim, OLD, sim.manifest())


def rebuild(sim: SimHarness) -> None:
    sim.reopen()
    for blob in sim.store.catalog.iter_blobs():
        sim.store.verifier.verify(blob.blob_id)


def import_model(sim: SimHarness) -> None:
    sim.import_directory("a cid", MODEL)


def download_tuned_model(sim: SimHarness) -> None:
    complete_download(sim, *build_directory(TUNED_MODEL, "other"))


def damage_shared_segment(sim: SimHarness) -> None:
    overwrite(sim, get_segment_path(sim, 0), 0)
    for task_id in (TASK, OTHER):
        sim.store.verifier.verify(sim.blob(task_id).blob_id)


@dataclass(frozen=True)
class Scenario:
    work: Step
    setup: tuple[Step, ...] = (import_file,)
    kept_pieces: frozenset[int] | None = frozenset((0, 1, 2))
    """The pieces of `TASK` that survive any crash, or None if the task may be gone."""


SCENARIOS = {
    "import": Scenario(lambda sim: sim.import_bytes(NEW, cid="other")),
    "import pack": Scenario(lambda sim: import_pack(sim, {"other": NEW, "small": b"y"})),
    "append to pack": Scenario(lambda sim: import_pack(sim, {"other": NEW}), (import_packed,)),
    "import over link": Scenario(import_file, (import_borrowed,)),
    "download": Scenario(lambda sim: complete_download(sim, NEW, SIGNED)),
    "download in steps": Scenario(download_in_steps),
    "download and link": Scenario(download_and_link),
    "link": Scenario(link),
    "second name": Scenario(lambda sim: sim.commit([refer_to(OLD, cid="other")])),
    "second name of link": Scenario(
        lambda sim: sim.commit([refer_to(OLD, cid="other")]), (import_borrowed,)
    ),
    "new manifest in pack": Scenario(
        lambda sim: sim.commit([refer_to(OLD, generation=2)]), (import_packed,)
    ),
    "replace": Scenario(publish_replacement),
    "replace by download": Scenario(
        lambda sim: complete_download(sim, NEW, manifest_for(NEW, generation=2)),
        kept_pieces=frozenset(),
    ),
    "remove": Scenario(SimHarness.delete, kept_pieces=None),
    "remove from pack": Scenario(SimHarness.delete, (import_packed,), None),
    "remove other name": Scenario(
        lambda sim: sim.delete(OTHER), (lambda sim: sim.import_batch(OLD, "a cid", "other"),)
    ),
    "delete": Scenario(delete_everywhere, kept_pieces=None),
    "repair": Scenario(repair, (import_file, damage), frozenset((1, 2))),
    "repair link": Scenario(repair, (import_file, link, damage), frozenset((1, 2))),
    "repair in pack": Scenario(repair, (import_packed, damage), frozenset()),
    "import segments": Scenario(
        lambda sim: sim.import_directory("other", TUNED_MODEL), (import_model,)
    ),
    "download segments": Scenario(download_tuned_model, (import_model,)),
    "remove segments": Scenario(
        lambda sim: sim.delete(OTHER), (import_model, download_tuned_model)
    ),
    "repair segment": Scenario(
        download_tuned_model,
        (import_model, download_tuned_model, damage_shared_segment),
        frozenset((0, 2)),
    ),
    "rebuild": Scenario(rebuild, (import_packed, download_in_steps, corrupt_catalog)),
}


def run_until_crash(scenario: Scenario, step: int) -> tuple[SimHarness, bool]:
    """Return the store, and whether the work finished before its disk operation number `step`."""
    sim = SimHarness.create()
    for prepare in scenario.setup:
        prepare(sim)
    sim.disk.crash_at(sim.disk.operations + step)
    try:
        scenario.work(sim)
    except DiskCrashed:
        return sim, False
    return sim, True


def snapshot(sim: SimHarness) -> dict[TaskId, object]:
    catalog = sim.store.catalog
    return {
        task_id: {
            (item, catalog.get_blob(item.blob_id).state) for item in catalog.get_references(task_id)
        }
        for task_id in catalog.list_task_ids()
    }


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "power loss", "partial power loss"])
@pytest.mark.parametrize("name", SCENARIOS)
def test_store_is_consistent_after_crash_at_any_step(name: str, fault: str) -> None:
    scenario = SCENARIOS[name]
    for step in count(1):
        sim, is_done = run_until_crash(scenario, step)
        expected = snapshot(sim)
        rng = random.Random(step) if fault == "partial power loss" else None
        sim.crash(power_loss=fault != "kill", rng=rng)
        check_invariants(sim)
        if is_done:
            assert snapshot(sim) == expected
            break
        if scenario.kept_pieces is not None:
            if sim.blob().state == "suspect":
                sim.store.verifier.verify(sim.blob().blob_id)
            assert scenario.kept_pieces <= set(sim.blob().have)
        scenario.work(sim)
        check_invariants(sim)
        if name == "rebuild":
            assert sim.store.catalog.task_count == 3


# Downloads that were readable but not yet durable


def kill_before_sync(sim: SimHarness) -> None:
    write_download(sim, NEW, SIGNED)
    sim.disk = sim.disk.crash(power_loss=False)


def test_startup_makes_written_blob_durable(sim: SimHarness) -> None:
    kill_before_sync(sim)
    sim.reopen()
    sim.crash()
    assert (sim.blob(OTHER).state, sim.content(OTHER)) == ("complete", NEW)


def test_written_blob_is_rewritten_when_startup_cannot_sync(sim: SimHarness) -> None:
    kill_before_sync(sim)
    sim.disk.medium.defects.append(Defect(read_only=True))
    sim.reopen()
    assert (sim.content(OTHER), list(sim.store.catalog.unsynced_blobs)) == (NEW, [SIGNED.blob_id])
    with pytest.raises(OSError, match="ead-only"):
        sim.store.finisher.sync_download(SIGNED.blob_id)
    sim.disk.medium.defects.clear()
    sim.store.finisher.sync_download(SIGNED.blob_id)
    assert not sim.store.catalog.unsynced_blobs
    sim.crash()
    assert (sim.blob(OTHER).state, sim.content(OTHER)) == ("complete", NEW)


def test_startup_drops_all_pieces_when_one_is_lost_and_sync_fails(sim: SimHarness) -> None:
    kill_before_sync(sim)
    sim.disk.flip_bit(sim.content_path(OTHER), 0)
    sim.disk.fail_next("sync", count=10)
    sim.reopen()
    assert sim.blob(OTHER).have.count == 0


@pytest.mark.parametrize("is_linked", [False, True])
def test_written_blob_keeps_only_synced_pieces_after_power_loss(
    sim: SimHarness, is_linked: bool
) -> None:
    sim.begin_download(NEW, SIGNED)
    sim.download(NEW, SIGNED, [1])
    write_download(sim, NEW, SIGNED)
    mark_pending(sim, OTHER)  # Syncs the journal.
    if is_linked:
        link(sim, OTHER)
        sim.disk.sync_dir(HOME)
    sim.crash()
    assert (sim.blob(OTHER).link is not None) == is_linked
    assert list(sim.begin_download(NEW, SIGNED).have) == [1]


def test_startup_finishes_interrupted_deletion_but_keeps_pending_import(sim: SimHarness) -> None:
    import_file(sim)
    sim.commit([pending := make_pending(NEW)], [make_blob(NEW)])
    sim.store.references.add_deletions([make_deletion(sim.manifest())])
    sim.crash()
    assert sim.store.catalog.get_references(TASK) == (pending,)


def test_startup_keeps_provisional_write_when_name_was_deleted(sim: SimHarness) -> None:
    """The write is concurrent with the deletion, although its generation is lower."""
    signed = manifest_for(NEW)
    sim.commit([Reference.create(signed, "current", version=0, epoch=0)], [make_blob(NEW)])
    sim.store.references.add_deletions([make_deletion(manifest_for(OLD, generation=2, branch=7))])
    sim.crash()
    assert sim.content() == NEW


# Rebuilding the catalog


@pytest.mark.parametrize("is_missing", [False, True])
def test_rebuild_restores_names_and_quota(sim: SimHarness, is_missing: bool) -> None:
    removed, *_ = import_pack(sim, {"removed": b"y", "a cid": OLD, "neighbor": b"x"})
    sim.delete(removed)
    sim.commit([refer_to(OLD, generation=2)])
    link(sim, sim.import_bytes(NEW, cid="other"))
    sim.commit([refer_to(NEW, cid="alias")])
    expected = (
        {item.signed for item in sim.store.catalog.iter_current()},
        sim.store.catalog.used_bytes,
    )
    sim.disk.remove(HOME / "store" / "index") if is_missing else corrupt_catalog(sim)
    sim.reopen()
    catalog = sim.store.catalog
    assert ({item.signed for item in catalog.iter_current()}, catalog.used_bytes) == expected
    assert {(blob.state, blob.digests) for blob in catalog.iter_blobs()} == {("suspect", ())}
    with pytest.raises(IntegrityError):
        sim.content()
    rebuild(sim)
    assert (sim.content(), sim.content(OTHER)) == (OLD, NEW)


@pytest.mark.parametrize("is_published", [False, True])
def test_rebuild_makes_only_published_version_current(sim: SimHarness, is_published: bool) -> None:
    import_file(sim)
    sim.commit([make_pending(NEW, generation=2)], [make_blob(NEW)])
    if is_published:
        sim.commit([refer_to(NEW, generation=2)])
    corrupt_catalog(sim)
    rebuild(sim)
    states = [(item.state, item.is_pending) for item in sim.store.catalog.get_references(TASK)]
    published = [("current", False), ("superseded", False)]
    assert states == (published if is_published else [("unpublished", True), ("current", False)])


def test_rebuild_prefers_newest_file_of_blob(sim: SimHarness) -> None:
    for prepare in (import_file, link, damage):
        prepare(sim)
    with sim.store.catalog.protect(sim.blob().blob_id):
        repair(sim)
        corrupt_catalog(sim)
    rebuild(sim)
    assert (sim.content(), list_files(sim)) == (OLD, ["2", "2.meta"])


def test_rebuild_never_leads_to_write_to_borrowed_file(sim: SimHarness) -> None:
    import_borrowed(sim)
    corrupt_catalog(sim)
    sim.reopen()
    assert sim.store.catalog.used_bytes == 0
    overwrite(sim, HOME / "source", 0, b"edit")
    repair(sim)
    assert (sim.content(), sim.read(HOME / "source")) == (OLD, b"edit" + OLD[4:])


def test_rebuild_syncs_download_before_it_counts_as_durable(sim: SimHarness) -> None:
    write_download(sim, NEW, SIGNED)
    corrupt_catalog(sim)
    rebuild(sim)
    sim.crash()
    assert sim.content(OTHER) == NEW


def test_rebuild_succeeds_when_disk_is_full(sim: SimHarness) -> None:
    import_file(sim)
    corrupt_catalog(sim)
    sim.leave_free(200)
    sim.reopen()
    sim.leave_free(2**20)
    assert sim.store.verifier.verify(sim.blob().blob_id) == ()
    sim.crash()
    assert sim.content() == OLD


# format.json


def test_default_quota_is_computed_once(sim: SimHarness) -> None:
    sim.config = StoreConfig()
    sim.reopen()
    limit_bytes = sim.store.quota.limit_bytes
    assert limit_bytes == pytest.approx(0.8 * sim.disk.free_bytes(HOME), rel=0.05)
    import_file(sim)
    sim.reopen()
    assert sim.store.quota.limit_bytes == limit_bytes
    sim.write_source("store/format.json", b'{"format": %d}' % FORMAT_VERSION)
    sim.reopen()
    assert sim.store.quota.limit_bytes > sim.store.catalog.used_bytes > 0


@pytest.mark.parametrize(("version", "hint"), [(99, "upgrade"), (1, f"mv {HOME} {HOME}.old")])
def test_open_store_leaves_other_format_untouched(sim: SimHarness, version: int, hint: str) -> None:
    sim.write_source("store/format.json", b'{"format": %d, "more": true}' % version)
    operations = sim.disk.operations
    with pytest.raises(UnsupportedVersion, match=hint):
        sim.reopen()
    assert sim.disk.operations == operations


def test_open_store_keeps_content_when_rebuild_cannot_read_sidecar(sim: SimHarness) -> None:
    import_file(sim)
    sidecar = sim.content_path().with_suffix(".meta")
    sim.disk.remove(sidecar.parent.with_name("index"))
    sim.disk.add_bad_sector(sidecar, 0)
    with pytest.raises(GossipcacheError) as caught:
        sim.reopen()
    assert f"mv {sidecar} " in caught.value.hint
    assert sim.disk.stat(sidecar.with_suffix("")) is not None
