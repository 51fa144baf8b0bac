"""Hostile nodes change any field of any message, and sign what they say."""

from __future__ import annotations

from random import Random

import cbor2

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.enrollment import PolicyUpdate
from gossipcache.protocol.messages.membership import MEMBER_DOMAIN
from gossipcache.protocol.signing import Identity, verify
from sim.faults.injection.field_fuzzer import extreme, spoilt


def test_every_field_gets_values_at_and_beyond_its_edges() -> None:
    rng = Random(1)
    found = [extreme(5, rng) for _ in range(2000)]
    assert {0, -1, 4, 6, 2**32, 2**63 - 1, 2**64 - 1} <= {one for one in found if type(one) is int}
    assert {"", "\0"} <= {str(extreme("name", rng)) for _ in range(100)}
    assert any(one != one for one in found if isinstance(one, float)), "not a number"


def test_a_statement_is_changed_and_signed_anew() -> None:
    rng, identity = Random(1), Identity(bytes(32))
    payload = cbor2.dumps([7, "name", b"id"], canonical=True)
    said = identity.sign(MEMBER_DOMAIN, payload)
    message = PolicyUpdate(signing_keys=said, policy=said)
    signed = refused = 0
    for _ in range(200):
        changed = spoilt(encode(message), identity, rng)
        assert changed != encode(message)
        try:
            news = decode(changed, PolicyUpdate)
            found = {verify(one, MEMBER_DOMAIN) for one in (news.signing_keys, news.policy)}
            signed += found != {payload}
        except (IntegrityError, ProtocolError):
            refused += 1
    assert signed > 50
    assert refused > 10
