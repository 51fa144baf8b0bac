"""Tests for the names that a peer may write."""

import pytest

from gossipcache.auth.permissions import may_peer_write
from gossipcache.model.ids import AUXILIARY_PREFIX, CLAIM_PREFIX, INVITE_USE_PREFIX, MIRROR_PREFIX

PREFIXES = ("models/", "sha256:", ".")


@pytest.mark.parametrize(
    ("cid", "may_create", "may_change_foreign"),
    [
        ("notes", False, False),
        ("models/a", True, True),
        (f"sha256:{'0' * 64}", True, False),
        (f"sha256:{'A' * 64}", True, False),
        (f"{CLAIM_PREFIX}1", True, False),
        (f"{AUXILIARY_PREFIX}s3-parts/models/a/1", True, True),
        (f"{AUXILIARY_PREFIX}s3-parts/notes/1", False, False),
        (f"{MIRROR_PREFIX}1", False, False),
        (f"{INVITE_USE_PREFIX}0123456789", False, False),
    ],
)
def test_may_peer_write_follows_prefixes(
    cid: str, may_create: bool, may_change_foreign: bool
) -> None:
    assert may_peer_write(cid, PREFIXES, is_foreign=False) == may_create
    assert may_peer_write(cid, PREFIXES, is_foreign=True) == may_change_foreign
    assert not may_peer_write(cid, (), is_foreign=False)
