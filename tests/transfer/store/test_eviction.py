from __future__ import annotations

from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import TaskId
from tests.fakes.manifests import TASK, content_of, manifest_for, tree_of
from tests.transfer.samples import Shop

BLOCK = 4096


def proposals(shop: Shop, now: float, need_bytes: int = 0) -> list[tuple[TaskId, str]]:
    return [(each.task_id, each.reason) for each in shop.store.evictable(now, need_bytes)]


def test_nothing_goes_while_all_fits(shop: Shop) -> None:
    shop.keep(content_of(BLOCK))
    assert proposals(shop, now=10**9) == []


def test_the_expired_go_first_then_the_idle_then_the_least_recently_used(shop: Shop) -> None:
    shop.config = StoreConfig(quota_bytes=10**6, idle_ttl_s=100.0)
    shop.reopen()
    old, new, expired, idle, pinned, used = (
        shop.keep(content_of(BLOCK), cid=cid, pinned=cid == "pinned", expires_at=expiry)
        for cid, expiry in {
            "old": None,
            "new": None,
            "expired": 1100,
            "idle": None,
            "pinned": 1100,
            "used": None,
        }.items()
    )
    shop.store.touch(old, 1150.0)
    shop.store.touch(new, 1160.0)
    with shop.store.using(used):
        assert proposals(shop, 1200.0) == [(expired, "expired"), (idle, "idle")]
        assert proposals(shop, 1200.0, need_bytes=10**6) == [
            (expired, "expired"),
            (idle, "idle"),
            (old, "quota"),
            (new, "quota"),
        ]
        assert not shop.store.evict(used, "spare")
    assert shop.store.evict(used, "spare")
    assert not shop.store.evict(used, "spare")
    assert not shop.store.evict(pinned, "spare")
    shop.reopen()
    assert {task.task_id for task in shop.store.tasks()} == {old, new, expired, idle, pinned}


def test_what_expires_makes_room_before_anything_else_goes(shop: Shop) -> None:
    """The others follow, since the cluster may have prolonged what seems to expire."""
    shop.config = StoreConfig(quota_bytes=10 * BLOCK)
    shop.reopen()
    expired = shop.keep(content_of(5 * BLOCK), cid="expired", expires_at=1100)
    other = shop.keep(content_of(2 * BLOCK), cid="other")
    assert proposals(shop, 1200.0, need_bytes=5 * BLOCK) == [(expired, "expired"), (other, "quota")]


def test_a_task_goes_at_the_second_at_which_it_expires_or_was_idle_for_long(shop: Shop) -> None:
    shop.config = StoreConfig(quota_bytes=10**6, idle_ttl_s=100.0)
    shop.reopen()
    idle = shop.keep(content_of(BLOCK), cid="idle")
    expired = shop.keep(content_of(BLOCK), cid="expired", expires_at=1099)
    assert proposals(shop, 1098.9) == []
    assert proposals(shop, 1099.0) == [(expired, "expired")]
    assert proposals(shop, 1099.9) == [(expired, "expired")]
    assert proposals(shop, 1100.0) == [(expired, "expired"), (idle, "idle")]


def test_nothing_goes_for_content_that_just_fits(shop: Shop) -> None:
    shop.config = StoreConfig(quota_bytes=3 * BLOCK)
    shop.reopen()
    task_id = shop.keep(content_of(BLOCK))
    assert proposals(shop, 1000.0, need_bytes=2 * BLOCK) == []
    assert proposals(shop, 1000.0, need_bytes=2 * BLOCK + 1) == [(task_id, "quota")]


def test_an_unfinished_import_stays(shop: Shop) -> None:
    content = content_of(BLOCK)
    packing = shop.store.pack()
    packing.add(manifest_for(content), tree_of(content), content)
    shop.store.adopt_all(packing)
    packing.discard()
    assert proposals(shop, 1000.0, need_bytes=10**9) == []
    shop.store.mark_published(TASK)
    assert proposals(shop, 1000.0, need_bytes=10**9) == [(TASK, "quota")]


def test_evictable_skips_copy_when_it_awaits_verification(shop: Shop) -> None:
    shop.keep(content_of(BLOCK))
    shop.store.close()
    shop.disk.remove(shop.store.path)  # After the index is rebuilt, every task is suspect.
    shop.reopen()
    assert proposals(shop, 1000.0, need_bytes=10**9) == []
    shop.store.verify(TASK)
    assert proposals(shop, 1000.0, need_bytes=10**9) == [(TASK, "quota")]
