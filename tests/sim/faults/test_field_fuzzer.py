"""Tests for the fuzzer that mutates and re-signs message fields."""

from random import Random

import cbor2

from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.protocol.codec import decode, encode
from gossipcache.protocol.messages.enrollment import PolicyUpdate
from gossipcache.protocol.messages.membership import MEMBER_DOMAIN
from gossipcache.protocol.signing import Identity, verify
from sim.faults.injection.field_fuzzer import choose_extreme_value, fuzz_message


def test_extreme_values_cover_boundaries() -> None:
    rng = Random(1)
    found = [choose_extreme_value(5, rng) for _ in range(2000)]
    assert {0, -1, 4, 6, 2**32, 2**63 - 1, 2**64 - 1} <= {
        value for value in found if type(value) is int
    }
    assert {"", "\0"} <= {str(choose_extreme_value("name", rng)) for _ in range(100)}
    assert any(value != value for value in found if isinstance(value, float)), "expected a NaN"


def test_fuzz_message_resigns_modified_statements() -> None:
    rng, identity = Random(1), Identity(bytes(32))
    payload = cbor2.dumps([7, "name", b"id"], canonical=True)
    statement = identity.sign(MEMBER_DOMAIN, payload)
    message = PolicyUpdate(signing_keys=statement, policy=statement)
    signed = refused = 0
    for _ in range(200):
        changed = fuzz_message(encode(message), identity, rng)
        assert changed != encode(message)
        try:
            update = decode(changed, PolicyUpdate)
            found = {verify(value, MEMBER_DOMAIN) for value in (update.signing_keys, update.policy)}
            signed += found != {payload}
        except IntegrityError, ProtocolError:
            refused += 1
    assert signed > 50
    assert refused > 10
