"""Tests for the assignment of stripes to stripe fetchers."""

from gossipcache.protocol.messages.schedule import STRIPE_COUNT
from gossipcache.schedule.swarm_state import STARVATION_TIMEOUT_S, ChildSession
from gossipcache.schedule.zone_stripes import STRIPE_GRACE_PERIOD_S, ZoneStripes
from tests.schedule.fixtures import make_child_session

PIECES = 256


def make_child(number: int) -> ChildSession:
    return make_child_session(number, piece_count=PIECES, last_progress_at=0.0)


def make_balanced_zone(count: int) -> tuple[ZoneStripes, list[ChildSession]]:
    """Return the stripe assignment after `count` children have joined in turn."""
    stripes, children = ZoneStripes(), [make_child(number) for number in range(count)]
    for child in children:
        stripes.rebalance(child, 0.0)
    return stripes, children


def test_starved_child_takes_over_one_stripe_on_trial() -> None:
    stripes, (other, starving) = make_balanced_zone(2)
    other.last_progress_at = STARVATION_TIMEOUT_S
    assert stripes.rebalance(starving, STARVATION_TIMEOUT_S / 2) == ()
    assert stripes.rebalance(starving, STARVATION_TIMEOUT_S) == (other,)
    assert stripes.get_stripe_mask(starving).bit_count() == STRIPE_COUNT / 2 + 1
    stripes.rebalance(other, STARVATION_TIMEOUT_S + 1)
    assert stripes.get_stripe_mask(starving).bit_count() == 1, (
        "a stalled fetcher keeps only its trial stripe"
    )


def test_stripes_are_divided_evenly_among_children() -> None:
    for count in range(1, 12):
        stripes, children = make_balanced_zone(count)
        masks = [stripes.get_stripe_mask(child) for child in children]
        assert sum(masks) == (1 << STRIPE_COUNT) - 1, "each stripe needs exactly one fetcher"
        parts = [mask.bit_count() for mask in masks]
        assert max(parts[:STRIPE_COUNT]) - min(parts[:STRIPE_COUNT]) <= 1


def test_released_stripes_go_to_next_reviewed_child() -> None:
    stripes, children = make_balanced_zone(3)
    stripes.remove(children[0])
    assert stripes.rebalance(children[1], 0.0) == ()
    assert (
        stripes.get_stripe_mask(children[1]) | stripes.get_stripe_mask(children[2])
        == (1 << STRIPE_COUNT) - 1
    )


def test_lagging_stripe_is_reassigned_without_flapping() -> None:
    stripes, children = make_balanced_zone(STRIPE_COUNT)
    slow, helper = children[0], make_child(100)
    for child in children:
        child.last_progress_at = STRIPE_GRACE_PERIOD_S
        child.have = (1 << PIECES) - 1 if child is not slow else 0
    mask = stripes.get_stripe_mask(slow)
    assert stripes.rebalance(helper, STRIPE_GRACE_PERIOD_S / 2) == ()
    assert stripes.rebalance(helper, STRIPE_GRACE_PERIOD_S) == (slow,)
    assert stripes.get_stripe_mask(helper) == mask
    assert stripes.rebalance(slow, STRIPE_GRACE_PERIOD_S) == (), "stripes must not flap"


def test_returning_child_is_not_considered_starved() -> None:
    stripes, (other, returning) = make_balanced_zone(2)
    stripes.remove(returning)
    other.last_progress_at = 2 * STARVATION_TIMEOUT_S
    assert stripes.rebalance(returning, 2 * STARVATION_TIMEOUT_S) == ()
    assert stripes.get_stripe_mask(returning).bit_count() == STRIPE_COUNT / 2
