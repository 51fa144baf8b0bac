from __future__ import annotations

from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId
from tests.fakes.manifests import TASK, build_digest_tree, manifest_for, random_content
from tests.transfer.samples import StoreHarness

BLOCK = 4096


def proposals(harness: StoreHarness, now: float, need_bytes: int = 0) -> list[tuple[TaskId, str]]:
    return [(each.task_id, each.reason) for each in harness.store.evictable(now, need_bytes)]


def test_nothing_goes_while_all_fits(harness: StoreHarness) -> None:
    harness.import_bytes(random_content(BLOCK))
    assert proposals(harness, now=10**9) == []


def test_the_expired_go_first_then_the_idle_then_the_least_recently_used(
    harness: StoreHarness,
) -> None:
    harness.config = StoreConfig(quota_bytes=10**6, idle_ttl_s=100.0)
    harness.reopen()
    old, new, expired, idle, pinned, used = (
        harness.import_bytes(
            random_content(BLOCK), cid=cid, pinned=cid == "pinned", expires_at=expiry
        )
        for cid, expiry in {
            "old": None,
            "new": None,
            "expired": 1100,
            "idle": None,
            "pinned": 1100,
            "used": None,
        }.items()
    )
    harness.store.touch(old, 1150.0)
    harness.store.touch(new, 1160.0)
    with harness.store.using(used):
        assert proposals(harness, 1200.0) == [(expired, "expired"), (idle, "idle")]
        assert proposals(harness, 1200.0, need_bytes=10**6) == [
            (expired, "expired"),
            (idle, "idle"),
            (old, "quota"),
            (new, "quota"),
        ]
        assert not harness.store.evict(used, "spare")
    assert harness.store.evict(used, "spare")
    assert not harness.store.evict(used, "spare")
    assert not harness.store.evict(pinned, "spare")
    harness.reopen()
    assert {task.task_id for task in harness.store.tasks()} == {old, new, expired, idle, pinned}


def test_what_expires_makes_room_before_anything_else_goes(harness: StoreHarness) -> None:
    """The others follow, since the cluster may have prolonged what seems to expire."""
    harness.config = StoreConfig(quota_bytes=10 * BLOCK)
    harness.reopen()
    expired = harness.import_bytes(random_content(5 * BLOCK), cid="expired", expires_at=1100)
    other = harness.import_bytes(random_content(2 * BLOCK), cid="other")
    assert proposals(harness, 1200.0, need_bytes=5 * BLOCK) == [
        (expired, "expired"),
        (other, "quota"),
    ]


def test_a_task_goes_at_the_second_at_which_it_expires_or_was_idle_for_long(
    harness: StoreHarness,
) -> None:
    harness.config = StoreConfig(quota_bytes=10**6, idle_ttl_s=100.0)
    harness.reopen()
    idle = harness.import_bytes(random_content(BLOCK), cid="idle")
    expired = harness.import_bytes(random_content(BLOCK), cid="expired", expires_at=1099)
    assert proposals(harness, 1098.9) == []
    assert proposals(harness, 1099.0) == [(expired, "expired")]
    assert proposals(harness, 1099.9) == [(expired, "expired")]
    assert proposals(harness, 1100.0) == [(expired, "expired"), (idle, "idle")]


def test_nothing_goes_for_content_that_just_fits(harness: StoreHarness) -> None:
    harness.config = StoreConfig(quota_bytes=3 * BLOCK)
    harness.reopen()
    task_id = harness.import_bytes(random_content(BLOCK))
    assert proposals(harness, 1000.0, need_bytes=2 * BLOCK) == []
    assert proposals(harness, 1000.0, need_bytes=2 * BLOCK + 1) == [(task_id, "quota")]


def test_an_unfinished_import_stays(harness: StoreHarness) -> None:
    content = random_content(BLOCK)
    packing = harness.store.pack()
    packing.add(manifest_for(content), build_digest_tree(content), content)
    harness.store.adopt_all(packing)
    packing.discard()
    assert proposals(harness, 1000.0, need_bytes=10**9) == []
    harness.store.mark_published(TASK)
    assert proposals(harness, 1000.0, need_bytes=10**9) == [(TASK, "quota")]


def test_evictable_skips_copy_when_it_awaits_verification(harness: StoreHarness) -> None:
    harness.import_bytes(random_content(BLOCK))
    harness.store.close()
    harness.disk.remove(harness.store.path)  # After the index is rebuilt, every task is suspect.
    harness.reopen()
    assert proposals(harness, 1000.0, need_bytes=10**9) == []
    harness.store.verify(TASK)
    assert proposals(harness, 1000.0, need_bytes=10**9) == [(TASK, "quota")]
