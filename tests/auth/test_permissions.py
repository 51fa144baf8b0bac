"""Tests for the names that a peer may write."""

from __future__ import annotations

import pytest

from gossipcache.auth.permissions import may_peer_write
from gossipcache.model.ids import AUXILIARY_PREFIX, INTERNAL_PREFIX, INVITE_USE_PREFIX
from gossipcache.protocol.policy import WriteGrant

INVITES = {"peer": None, "trainer": b"train", "reader": b"read-"}
GRANTS = (WriteGrant(b"train", "models/"), WriteGrant(b"other", "data/"), WriteGrant(b"other", "s"))


@pytest.mark.parametrize(
    ("cid", "creators", "replacers"),
    [
        ("notes", {"peer"}, set()),
        ("models/a", {"trainer"}, {"trainer"}),
        ("data/a", set(), set()),
        (f"sha256:{'0' * 64}", {"peer", "trainer"}, set()),
        (f"{AUXILIARY_PREFIX}s3-parts/models/a/1", {"trainer"}, {"trainer"}),
        (f"{AUXILIARY_PREFIX}s3-parts/notes/1", {"peer"}, set()),
        (f"{INTERNAL_PREFIX}claims/1", {"peer", "trainer"}, set()),
        (f"{INVITE_USE_PREFIX}0123456789", set(), set()),
    ],
)
def test_may_peer_write_follows_grants(cid: str, creators: set[str], replacers: set[str]) -> None:
    for is_foreign, expected in ((False, creators), (True, replacers)):
        assert expected == {
            name
            for name, invite in INVITES.items()
            if may_peer_write(cid, is_foreign=is_foreign, confined_invite=invite, grants=GRANTS)
        }
