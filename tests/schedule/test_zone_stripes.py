"""Tests for the assignment of stripes to zone relays."""

from __future__ import annotations

from gossipcache.model.ids import NodeId, TaskId
from gossipcache.protocol.swarm import STRIPE_COUNT
from gossipcache.schedule.swarm_state import STARVATION_TIMEOUT_S, ChildSession
from gossipcache.schedule.zone_stripes import MIN_STRIPE_TENURE_S, ZoneStripes

PIECES = 256


def child(number: int) -> ChildSession:
    return ChildSession(
        node_id=NodeId(bytes([number]) * 16),
        task_id=TaskId(bytes(32)),
        session=1,
        manifest_name=bytes(32),
        piece_count=PIECES,
        have=0,
        lease_until=1e9,
        last_progress_at=0.0,
    )


def settled(count: int) -> tuple[ZoneStripes, list[ChildSession]]:
    """Return the stripe assignment after `count` children have joined in turn."""
    gateways, children = ZoneStripes(), [child(number) for number in range(count)]
    for one in children:
        gateways.rebalance(one, 0.0)
    return gateways, children


def test_a_child_that_goes_short_takes_one_share_and_may_show_that_it_does_better() -> None:
    gateways, (other, starving) = settled(2)
    other.last_progress_at = STARVATION_TIMEOUT_S
    assert gateways.rebalance(starving, STARVATION_TIMEOUT_S / 2) == ()
    assert gateways.rebalance(starving, STARVATION_TIMEOUT_S) == (other,)
    assert gateways.get_stripe_mask(starving).bit_count() == STRIPE_COUNT / 2 + 1
    gateways.rebalance(other, STARVATION_TIMEOUT_S + 1)
    assert gateways.get_stripe_mask(starving).bit_count() == 1, (
        "a stalled relay keeps only its trial stripe"
    )


def test_every_share_is_fetched_by_one_child() -> None:
    for count in range(1, 12):
        gateways, children = settled(count)
        masks = [gateways.get_stripe_mask(one) for one in children]
        assert sum(masks) == (1 << STRIPE_COUNT) - 1, "each stripe needs exactly one relay"
        parts = [mask.bit_count() for mask in masks]
        assert max(parts[:STRIPE_COUNT]) - min(parts[:STRIPE_COUNT]) <= 1


def test_a_share_of_who_is_gone_goes_to_the_next_that_asks() -> None:
    gateways, children = settled(3)
    gateways.remove(children[0])
    assert gateways.rebalance(children[1], 0.0) == ()
    assert (
        gateways.get_stripe_mask(children[1]) | gateways.get_stripe_mask(children[2])
        == (1 << STRIPE_COUNT) - 1
    )


def test_a_share_that_falls_behind_the_others_is_taken_over_once() -> None:
    gateways, children = settled(STRIPE_COUNT)
    slow, helper = children[0], child(100)
    for one in children:
        one.last_progress_at = MIN_STRIPE_TENURE_S
        one.have = (1 << PIECES) - 1 if one is not slow else 0
    share = gateways.get_stripe_mask(slow)
    assert gateways.rebalance(helper, MIN_STRIPE_TENURE_S / 2) == ()
    assert gateways.rebalance(helper, MIN_STRIPE_TENURE_S) == (slow,)
    assert gateways.get_stripe_mask(helper) == share
    assert gateways.rebalance(slow, MIN_STRIPE_TENURE_S) == (), "stripes must not flap"


def test_a_child_that_needs_other_zones_again_first_waits_for_what_it_is_given() -> None:
    gateways, (other, back) = settled(2)
    gateways.remove(back)
    other.last_progress_at = 2 * STARVATION_TIMEOUT_S
    assert gateways.rebalance(back, 2 * STARVATION_TIMEOUT_S) == ()
    assert gateways.get_stripe_mask(back).bit_count() == STRIPE_COUNT / 2
