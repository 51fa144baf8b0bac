"""Tests for super-seeding, in which a complete parent suggests each child different pieces."""

from gossipcache.model.ids import NodeId
from gossipcache.protocol.blob import LEAF_BYTES, MIN_LEAF_BYTES, BlobInfo
from gossipcache.transfer.upload.super_seeding import (
    MAX_IGNORED_SUGGESTION_POLLS,
    MAX_RECENT_REQUESTS,
    SUGGESTION_BATCH_PIECES,
    SuggestionSizes,
    SuperSeeder,
    choose_suggestion_sizes,
)

PIECES = 16
EVERYTHING = (1 << PIECES) - 1
ANNE, BERT, CARL = (NodeId(name * 16) for name in (b"a", b"b", b"c"))
LARGE_BLOB_SIZES = choose_suggestion_sizes(BlobInfo(2**30, LEAF_BYTES, b""))
SMALL_BLOB_SIZES = choose_suggestion_sizes(BlobInfo(PIECES * MIN_LEAF_BYTES, MIN_LEAF_BYTES, b""))


def make_seeder(
    *children: NodeId, start: int = 0, sizes: SuggestionSizes = LARGE_BLOB_SIZES
) -> SuperSeeder:
    seeder = SuperSeeder(PIECES, start, sizes)
    for child in children:
        seeder.add_child(child)
    return seeder


def request_pieces(seeder: SuperSeeder, child: NodeId, pieces: int) -> None:
    for index in range(PIECES):
        if pieces >> index & 1:
            seeder.record_request(child, index)


def serve_pieces(seeder: SuperSeeder, child: NodeId, pieces: int) -> None:
    request_pieces(seeder, child, pieces)
    for _ in range(pieces.bit_count()):
        seeder.finish_request(child)


def test_piece_is_suggested_once_when_children_want_the_same_range() -> None:
    seeder = make_seeder(ANNE, BERT)
    seeder.record_want(ANNE, 0b1111)
    seeder.record_want(BERT, 0b1111)
    assert seeder.next_suggestion(ANNE) == 0b1111
    assert seeder.next_suggestion(BERT) == 0


def test_sole_child_is_suggested_everything_after_first_batch() -> None:
    seeder = make_seeder(ANNE)
    first = seeder.next_suggestion(ANNE)
    assert first.bit_count() == SUGGESTION_BATCH_PIECES
    serve_pieces(seeder, ANNE, first)
    assert seeder.next_suggestion(ANNE) == EVERYTHING & ~first
    assert seeder.has_suggested_all(ANNE)


def test_first_child_gets_only_next_batch_when_second_joins() -> None:
    seeder = make_seeder(ANNE)
    first = seeder.next_suggestion(ANNE)
    seeder.add_child(BERT)
    serve_pieces(seeder, ANNE, first)
    assert seeder.next_suggestion(ANNE).bit_count() == SUGGESTION_BATCH_PIECES
    assert not seeder.has_suggested_all(ANNE)


def test_pieces_suggested_to_formerly_sole_child_are_not_suggested_again() -> None:
    seeder = make_seeder(ANNE)
    serve_pieces(seeder, ANNE, seeder.next_suggestion(ANNE))
    seeder.next_suggestion(ANNE)
    seeder.add_child(BERT)
    request_pieces(seeder, ANNE, 0b11110000)
    assert seeder.next_suggestion(BERT) == 0


def test_reconnected_child_keeps_getting_suggestions_after_old_channel_closes() -> None:
    seeder = make_seeder(ANNE, BERT)
    first = seeder.next_suggestion(ANNE)
    request_pieces(seeder, ANNE, first)
    seeder.add_child(ANNE)  # The old, half-open channel closes only after the reconnect.
    seeder.finish_request(ANNE, lost=0)
    seeder.remove_child(ANNE)
    assert seeder.has_child(ANNE)
    assert seeder.next_suggestion(ANNE)
    assert any(seeder.next_suggestion(ANNE) for _ in range(MAX_IGNORED_SUGGESTION_POLLS)), (
        "no request of the new channel is open"
    )
    seeder.remove_child(ANNE)
    assert not seeder.has_child(ANNE)


def test_children_are_suggested_disjoint_pieces() -> None:
    seeder = make_seeder(ANNE, BERT, start=2)
    assert [seeder.next_suggestion(ANNE), seeder.next_suggestion(BERT)] == [0b111100, 0b1111000000]


def test_child_gets_new_suggestion_after_requesting_previous_one() -> None:
    seeder = make_seeder(ANNE, BERT)
    first = seeder.next_suggestion(ANNE)
    assert [seeder.record_request(ANNE, index) for index in range(SUGGESTION_BATCH_PIECES)] == [
        False,
        False,
        True,
        True,
    ]
    assert seeder.next_suggestion(ANNE) == first << SUGGESTION_BATCH_PIECES


def test_idle_child_gets_new_suggestion_only_after_several_polls() -> None:
    seeder = make_seeder(ANNE, BERT)
    first = seeder.next_suggestion(ANNE)
    suggested = [seeder.next_suggestion(ANNE) for _ in range(2 * MAX_IGNORED_SUGGESTION_POLLS)]
    silence = [0] * (MAX_IGNORED_SUGGESTION_POLLS - 1)
    assert suggested == [
        *silence,
        first << SUGGESTION_BATCH_PIECES,
        *silence,
        first << 2 * SUGGESTION_BATCH_PIECES,
    ]


def test_suggestion_skips_pieces_child_obtained_elsewhere() -> None:
    seeder = make_seeder(ANNE, BERT)
    assert seeder.next_suggestion(ANNE) == 0b1111
    assert not seeder.record_have(ANNE, 0b11)
    assert seeder.record_have(ANNE, 0b110100)
    assert seeder.next_suggestion(ANNE) == 0b1111000000
    assert seeder.next_suggestion(BERT) == 0b110000 | 0b11 << 10


def test_removing_child_does_not_release_pieces_it_obtained_elsewhere() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    suggested = seeder.next_suggestion(BERT)
    seeder.record_have(ANNE, EVERYTHING)
    assert seeder.next_suggestion(ANNE) == 0
    seeder.remove_child(ANNE)
    assert not seeder.next_suggestion(CARL) & suggested


def test_complete_child_gets_no_suggestions() -> None:
    seeder = make_seeder(ANNE)
    seeder.record_have(ANNE, EVERYTHING)
    assert seeder.has_suggested_all(ANNE)
    assert not seeder.record_have(BERT, EVERYTHING), "it does not follow"


def test_child_with_pending_request_gets_no_suggestions() -> None:
    seeder = make_seeder(ANNE, BERT)
    seeder.next_suggestion(ANNE)
    seeder.record_request(ANNE, 0)
    assert [seeder.next_suggestion(ANNE) for _ in range(2 * MAX_IGNORED_SUGGESTION_POLLS)] == [
        0
    ] * (2 * MAX_IGNORED_SUGGESTION_POLLS)


def test_unserved_suggestions_are_reassigned_when_child_leaves() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    seeder.next_suggestion(ANNE)
    seeder.record_request(ANNE, 0)
    seeder.finish_request(ANNE, lost=0)
    seeder.remove_child(ANNE)
    assert seeder.next_suggestion(BERT) == 0b1111


def test_each_piece_is_suggested_to_only_one_active_child() -> None:
    seeder = make_seeder(ANNE, BERT)
    suggested = {ANNE: 0, BERT: 0}
    for _ in range(PIECES):
        for child in (ANNE, BERT):
            suggested[child] |= (suggestion := seeder.next_suggestion(child))
            serve_pieces(seeder, child, suggestion)
    assert suggested[ANNE] | suggested[BERT] == EVERYTHING
    assert not suggested[ANNE] & suggested[BERT]


def test_recent_pieces_are_suggested_again_when_child_leaves_during_a_request() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    serve_pieces(seeder, ANNE, EVERYTHING >> 1)
    seeder.record_request(ANNE, PIECES - 1)
    assert seeder.next_suggestion(BERT) == 0
    seeder.finish_request(ANNE, lost=PIECES - 1)
    seeder.remove_child(ANNE)
    assert seeder.next_suggestion(BERT) == 0b1111 << PIECES - MAX_RECENT_REQUESTS


def test_pieces_are_not_suggested_again_when_their_child_has_finished() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    serve_pieces(seeder, ANNE, EVERYTHING)
    seeder.remove_child(ANNE)
    assert seeder.next_suggestion(BERT) == 0


def test_lost_piece_is_suggested_again() -> None:
    seeder = make_seeder(ANNE, BERT)
    serve_pieces(seeder, ANNE, EVERYTHING)
    seeder.finish_request(ANNE, lost=3)
    assert seeder.next_suggestion(BERT) == 0b1000


def test_last_remaining_child_is_suggested_all_pieces() -> None:
    seeder = make_seeder(ANNE, BERT)
    serve_pieces(seeder, ANNE, EVERYTHING)
    seeder.remove_child(ANNE)
    seeder.next_suggestion(BERT)
    serve_pieces(seeder, BERT, 0b1111)
    for _ in range(PIECES):
        serve_pieces(seeder, BERT, seeder.next_suggestion(BERT))
    assert seeder.has_suggested_all(BERT)


def test_pieces_are_not_suggested_twice_when_children_keep_pace() -> None:
    seeder = make_seeder(ANNE, BERT)
    for child in (ANNE, BERT):
        serve_pieces(seeder, child, seeder.next_suggestion(child))
    assert seeder.next_suggestion(BERT)
    serve_pieces(seeder, ANNE, seeder.next_suggestion(ANNE))
    assert seeder.next_suggestion(ANNE) == 0


def test_child_without_other_sources_is_eventually_suggested_all_pieces() -> None:
    seeder = make_seeder(ANNE, BERT)
    seeder.next_suggestion(BERT)
    suggested = 0
    for _ in range(2 * PIECES):
        pieces = seeder.next_suggestion(ANNE)
        suggested |= pieces
        serve_pieces(seeder, ANNE, pieces)
    assert suggested == EVERYTHING


def test_seeder_is_idle_after_last_child_leaves() -> None:
    seeder = make_seeder(ANNE)
    seeder.remove_child(ANNE)
    seeder.remove_child(ANNE)
    assert seeder.is_idle
    assert not seeder.has_child(ANNE)
    assert seeder.next_suggestion(ANNE) == 0


def test_pieces_pending_at_slow_child_are_suggested_again_once() -> None:
    seeder = make_seeder(ANNE, BERT)
    slow = seeder.next_suggestion(ANNE)
    seeder.record_request(ANNE, 0)
    for _ in range(PIECES // SUGGESTION_BATCH_PIECES - 1):
        serve_pieces(seeder, BERT, seeder.next_suggestion(BERT))
    assert seeder.next_suggestion(BERT) == slow
    seeder.add_child(CARL)
    assert seeder.next_suggestion(CARL) == 0, "once is enough"


def test_seeder_skips_ahead_when_child_already_has_its_suggestion() -> None:
    seeder = make_seeder(ANNE)
    late = seeder.next_suggestion(ANNE)
    seeder.record_have(ANNE, late)
    after = seeder.next_suggestion(ANNE)
    assert after == 0b1111 << 6, "not with the pieces that come next"


def test_idle_readers_take_no_pieces_from_active_child() -> None:
    seeder = make_seeder(ANNE, BERT, CARL)
    for reader in (BERT, CARL):
        seeder.next_suggestion(reader)
        seeder.record_want(reader, 0)
        assert seeder.next_suggestion(reader) == 0
    first = seeder.next_suggestion(ANNE)
    serve_pieces(seeder, ANNE, first)
    assert first | seeder.next_suggestion(ANNE) == EVERYTHING


def test_small_blob_is_suggested_piece_by_piece_when_second_child_joins() -> None:
    seeder = make_seeder(ANNE, sizes=SMALL_BLOB_SIZES)
    assert seeder.next_suggestion(ANNE) == 0b11
    seeder.add_child(BERT)
    assert seeder.next_suggestion(BERT) == 0b100


def test_first_child_of_small_blob_is_sole_only_when_grace_period_ends() -> None:
    seeder = make_seeder(ANNE, sizes=SMALL_BLOB_SIZES)
    for _ in range(SUGGESTION_BATCH_PIECES):
        serve_pieces(seeder, ANNE, seeder.next_suggestion(ANNE))
    assert seeder.next_suggestion(ANNE).bit_count() == SMALL_BLOB_SIZES.first_child
    seeder.end_grace_period()
    assert seeder.has_sole_child


def test_child_keeps_its_pieces_when_it_only_subscribed_later() -> None:
    seeder = make_seeder(ANNE)
    serve_pieces(seeder, ANNE, EVERYTHING >> SUGGESTION_BATCH_PIECES)
    seeder.add_child(BERT)
    seeder.add_child(CARL)
    assert seeder.next_suggestion(BERT)
    assert seeder.next_suggestion(CARL) == 0
