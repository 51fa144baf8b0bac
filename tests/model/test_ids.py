"""Tests for selecting nodes by ID or name."""

from gossipcache.model.ids import selector_matches_node

FIRST_ID, SECOND_ID = "aa" * 16, "bb" * 16


def test_matches_node_accepts_id_and_name() -> None:
    for selector in (FIRST_ID, FIRST_ID.upper(), "gpu-1"):
        assert selector_matches_node(selector, FIRST_ID, "gpu-1")
    assert not selector_matches_node("gpu-2", FIRST_ID, "gpu-1")


def test_matches_node_ignores_name_when_selector_is_id() -> None:
    assert not selector_matches_node(FIRST_ID, SECOND_ID, FIRST_ID)
