"""Tests that nothing a parent or a scheduler sends can fail an assertion of the download."""

import random

import pytest

from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import NodeId
from gossipcache.transfer.download import events
from gossipcache.transfer.download.core import DownloadCore
from tests.fakes.manifests import PIECE, manifest_for, random_content

PIECE_COUNT = 64
NODES = [NodeId(bytes([number]) * 16) for number in range(8)]


def draw_event(rng: random.Random, last_request_id: int) -> events.Event:
    """Return an event that need not make sense, and may be about any recent request."""
    node, pieces = rng.choice(NODES), rng.getrandbits(PIECE_COUNT + 8)
    request_id = last_request_id - rng.randrange(-1, 8)
    choices: list[events.Event] = [
        events.ParentsAssigned(tuple(rng.choices(NODES, k=rng.randrange(12)))),
        events.ChannelOpened(node, rng.randrange(3), rtt_s=rng.random()),
        events.ParentHasPieces(node, pieces),
        events.SuperSeedingAnnounced(node),
        events.RequestQueued(node, request_id, is_dequeued=rng.random() < 0.5),
        events.RequestRejected(node, request_id),
        events.PieceReceived(request_id, is_valid=rng.random() < 0.9),
        events.ParentRefused(node, rng.choice(("busy", "not_found"))),
        events.ParentLost(node, graceful=rng.random() < 0.5),
        events.ParentLost(node, cause="hostile" if rng.random() < 0.1 else "broken"),
        events.BufferBudgetChanged(rng.randrange(1, 12)),
        events.DemandChanged(pieces >> 8 & rng.getrandbits(PIECE_COUNT)),
    ]
    return rng.choice(choices)


@pytest.mark.slow
def test_core_keeps_its_invariants_when_events_are_arbitrary() -> None:
    blob = manifest_for(random_content(PIECE_COUNT * PIECE)).manifest.blob
    request_count = 0
    for seed in range(50):
        rng = random.Random(seed)
        core = DownloadCore(TransferConfig(), blob, 8, rng)
        core.handle_event(events.StoreReady(0), 0.0)
        now, last_request_id = 0.0, 0
        for _ in range(400):
            now += rng.expovariate(3.0)
            effects = core.handle_event(draw_event(rng, last_request_id), now)
            for effect in effects + core.handle_timeout(now):
                if isinstance(effect, events.FetchPiece):
                    last_request_id = effect.request_id
        request_count += last_request_id
    assert request_count > 1000, "too few requests to exercise the bookkeeping"
