"""Tests for plain and batch signatures."""

from hashlib import blake2b

import nacl.signing
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from gossipcache.errors import IntegrityError
from gossipcache.protocol.signing import (
    MAX_SIGNATURE_BATCH_SIZE,
    Identity,
    Signed,
    verify,
    verify_batched,
)

DOMAIN = b"test/1"
SIGNER = Identity(b"m" * 32)


def make_payloads(count: int) -> list[bytes]:
    return [f"payload {number}".encode() for number in range(count)]


@pytest.mark.parametrize(
    "count",
    [
        0,
        1,
        2,
        3,
        5,
        MAX_SIGNATURE_BATCH_SIZE,
        MAX_SIGNATURE_BATCH_SIZE + 1,
        2 * MAX_SIGNATURE_BATCH_SIZE + 3,
    ],
)
def test_batch_signed_payloads_verify_independently(count: int) -> None:
    signed = SIGNER.sign_batch(DOMAIN, make_payloads(count))
    assert [verify_batched(statement, DOMAIN) for statement in signed] == make_payloads(count)
    assert {statement.signer for statement in signed} <= {SIGNER.node_id}
    signatures = {statement.signature[:64] for statement in signed}
    assert len(signatures) == -(-count // MAX_SIGNATURE_BATCH_SIZE)


def test_batch_of_one_uses_plain_signature() -> None:
    assert SIGNER.sign_batch(DOMAIN, [b"x"]) == [SIGNER.sign(DOMAIN, b"x")]
    assert verify_batched(SIGNER.sign(DOMAIN, b"x"), DOMAIN) == b"x"


def test_verify_rejects_batch_signature() -> None:
    for statement in SIGNER.sign_batch(DOMAIN, make_payloads(3)):
        with pytest.raises(IntegrityError):
            verify(statement, DOMAIN)


def assert_rejected(signed: Signed, domain: bytes = DOMAIN) -> None:
    with pytest.raises(IntegrityError):
        verify_batched(signed, domain)


def test_verify_batched_rejects_wrong_domain_payload_or_key() -> None:
    signed = SIGNER.sign_batch(DOMAIN, make_payloads(5))
    for statement in signed:
        verify_batched(statement, DOMAIN)
        assert_rejected(statement, b"other/1")
        assert_rejected(replace(statement, payload=b"payload 7"))
        assert_rejected(replace(statement, key=Identity(b"o" * 32).public_key))
    assert_rejected(replace(signed[0], signature=signed[1].signature))
    assert_rejected(replace(signed[1], payload=bytes(32)))


@pytest.mark.slow
@given(st.integers(0, 4), st.integers(0, 8 * (64 + 1 + 3 * 32) - 1))
def test_verify_batched_rejects_any_flipped_bit(which: int, bit: int) -> None:
    statement = SIGNER.sign_batch(DOMAIN, make_payloads(5))[which]
    altered = bytearray(statement.signature)
    altered[bit // 8] ^= 1 << bit % 8
    assert_rejected(replace(statement, signature=bytes(altered)))


@given(st.binary(min_size=0, max_size=200))
def test_verify_batched_rejects_arbitrary_proof(proof: bytes) -> None:
    statement = SIGNER.sign_batch(DOMAIN, make_payloads(2))[0]
    if proof != statement.signature[64:]:
        assert_rejected(replace(statement, signature=statement.signature[:64] + proof))


def test_verify_batched_rejects_inner_node_as_payload() -> None:
    signed = SIGNER.sign_batch(DOMAIN, make_payloads(4))
    first, second = signed[0], signed[1]
    left = hash_leaf(first.payload) + hash_leaf(second.payload)
    sibling = first.signature[-32:]
    assert_rejected(replace(first, payload=left, signature=first.signature[:64] + b"\0" + sibling))


def test_batch_signature_matches_documented_format() -> None:
    statement = SIGNER.sign_batch(DOMAIN, make_payloads(3))[2]
    signature, index, proof = (
        statement.signature[:64],
        statement.signature[64],
        statement.signature[65:],
    )
    assert index == 2
    assert proof == bytes(32) + hash_node(hash_leaf(b"payload 0"), hash_leaf(b"payload 1"))
    root = hash_node(proof[32:], hash_node(hash_leaf(statement.payload), proof[:32]))
    domain = b"gossipcache/batch/1"
    message = len(domain).to_bytes(2, "big") + domain + root
    nacl.signing.VerifyKey(statement.key).verify(message, signature)


def hash_leaf(payload: bytes) -> bytes:
    message = len(DOMAIN).to_bytes(2, "big") + DOMAIN + payload
    return blake2b(message, digest_size=32, person=b"gossipcache/leaf").digest()


def hash_node(left: bytes, right: bytes) -> bytes:
    return blake2b(left + right, digest_size=32, person=b"gossipcache/node").digest()
