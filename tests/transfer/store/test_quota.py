import pytest

from gossipcache.errors import NoSpace
from tests.fakes.manifests import PIECE, manifest_for, random_content
from tests.transfer.samples import StoreHarness
from tests.transfer.store.support import SimHarness


def check_available(harness: StoreHarness, size_bytes: int) -> None:
    staging = harness.store.stage()
    with pytest.raises(NoSpace):
        staging.reserve(size_bytes + 1)
    staging.reserve(size_bytes)
    staging.discard()


def test_quota_counts_downloads_and_reservations_but_not_holes(sim: SimHarness) -> None:
    sim.store.quota.limit_bytes = 10 * PIECE
    content = random_content(PIECE) + bytes(20 * PIECE) + random_content(PIECE)
    sim.begin_download(content, manifest_for(content))
    staging = sim.store.stage()
    staging.reserve(3 * PIECE)
    check_available(sim, 5 * PIECE)
    for _ in range(2):
        staging.discard()
        check_available(sim, 8 * PIECE)


@pytest.mark.parametrize(("size_bytes", "can_fit"), [(10 * PIECE, True), (10 * PIECE + 1, False)])
def test_quota_suggests_deleting_only_when_file_could_fit(
    sim: SimHarness, size_bytes: int, can_fit: bool
) -> None:
    sim.store.quota.limit_bytes = 10 * PIECE
    sim.import_bytes(b"x")
    with pytest.raises(NoSpace) as full:
        sim.store.quota.reserve(size_bytes)
    assert ("delete" in full.value.hint) == can_fit


def test_free_space_excludes_what_downloads_will_write(
    os_harness: StoreHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os_harness.disk, "free_bytes", lambda _path: 20_000)
    content = random_content(12_000)
    os_harness.begin_download(content, signed := manifest_for(content))
    for _ in range(2):
        check_available(os_harness, 8000)
        os_harness.reopen()
    os_harness.download(content, signed, [0, 1])
    assert os_harness.store.quota.measure_free_bytes() >= 10_000
    os_harness.delete()
    check_available(os_harness, 20_000)
