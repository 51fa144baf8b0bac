"""Tests for canonical CBOR encoding and strict decoding."""

from typing import Any

import cbor2
import msgspec
import pytest

from gossipcache.errors import ProtocolError
from gossipcache.model.ids import NodeId
from gossipcache.protocol.codec import (
    Message,
    decode,
    decode_noncanonical,
    encode,
    encode_unchecked,
)
from gossipcache.protocol.messages.membership import (
    Accusation,
    Ack,
    Gossip,
    Ping,
    SyncEntry,
    SyncOpenRequest,
)
from gossipcache.protocol.messages.paxos import Ballot, Register
from gossipcache.protocol.signing import Signed

NODE, OTHER_NODE = NodeId(b"n" * 16), NodeId(b"m" * 16)
RECORD = Signed(b"payload", b"k" * 32, b"s" * 64)
ACCUSATION = Accusation(NODE, 2**60, "suspect", OTHER_NODE, b"s" * 64)
PING = Ping(
    cluster_id=b"cluster!",
    sender=NODE,
    records=(RECORD,),
    accusations=(ACCUSATION,),
    sequence=7,
    target=OTHER_NODE,
    incarnation=2**60,
    view=b"12345678",
)
OPEN = SyncOpenRequest(cluster_id=b"cluster!", digest=b"d" * 16, record=RECORD, policy_digest=300)


class MapMessage(Message, frozen=True, kw_only=True, tag="holds"):
    """A message containing a map, whose key order the schema does not determine."""

    later: dict[str, int]
    e: int = 0


MESSAGES: list[msgspec.Struct] = [
    PING, OPEN, RECORD, SyncEntry(NODE, 5, "dead"), Register(version=300),
    MapMessage(later={"long": 1, "a": 2}),
]  # fmt: skip


def plain(message: msgspec.Struct) -> Any:
    return msgspec.to_builtins(message, builtin_types=(bytes,))


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_encode_produces_canonical_cbor(message: msgspec.Struct) -> None:
    data = encode(message)
    assert data == cbor2.dumps(plain(message), canonical=True)
    assert decode(data, type(message)) == message


def test_decode_fills_in_omitted_defaults() -> None:
    data = cbor2.dumps({"c": b"cluster!", "q": 1, "s": b"n" * 16, "t": "k"}, canonical=True)
    assert decode(data, Ack) == Ack(cluster_id=b"cluster!", sender=NODE, sequence=1)
    assert decode(cbor2.dumps([3, 5]), Ballot) == Ballot(epoch=3, ring=5)


def test_decode_ignores_unknown_fields() -> None:
    old = encode(PING)
    newer = cbor2.dumps(cbor2.loads(old) | {"mood": "new"}, canonical=True)
    assert decode(newer, Ping) == decode_noncanonical(newer, Ping) == PING
    assert decode(cbor2.dumps([3, 5, *plain(Ballot())[2:], "new"]), Ballot) == Ballot(3, 5)


GOSSIP = {"t": "g", "c": b"cluster!", "s": b"n" * 16}
INVALID_ENCODINGS = {
    "keys out of order": cbor2.dumps(GOSSIP),
    "non-minimal length": cbor2.dumps(GOSSIP, canonical=True).replace(
        b"\x48cluster!", b"\x58\x08cluster!"
    ),
    "no sender": cbor2.dumps({"t": "g", "c": b"cluster!"}, canonical=True),
    "a trailing byte": cbor2.dumps(GOSSIP, canonical=True) + b"\0",
    "text for bytes": cbor2.dumps(GOSSIP | {"s": "bm5ubm5ubm5ubm5ubm5ubg=="}, canonical=True),
}


@pytest.mark.parametrize("defect", INVALID_ENCODINGS)
def test_decode_rejects_invalid_encoding(defect: str) -> None:
    with pytest.raises(ProtocolError):
        decode(INVALID_ENCODINGS[defect], Gossip)


def test_decode_unsigned_accepts_unsorted_keys() -> None:
    found = decode_noncanonical(INVALID_ENCODINGS["keys out of order"], Gossip)
    assert found == Gossip(cluster_id=b"cluster!", sender=NODE)


@pytest.mark.parametrize("defect", ["no sender", "text for bytes"])
def test_decode_unsigned_validates_schema(defect: str) -> None:
    with pytest.raises(ProtocolError):
        decode_noncanonical(INVALID_ENCODINGS[defect], Gossip)


@pytest.mark.parametrize("sequence", [1.0, True], ids=["a float", "a boolean"])
def test_decode_rejects_float_or_bool_for_integer(sequence: object) -> None:
    fields = {"c": b"cluster!", "q": sequence, "s": b"n" * 16, "t": "k"}
    for canonical in (True, False):
        with pytest.raises(ProtocolError):
            decode(cbor2.dumps(fields, canonical=canonical), Ack)


def test_encode_rejects_out_of_bounds_field() -> None:
    with pytest.raises(ProtocolError, match=r"Ack.*\$\.q"):
        encode(Ack(cluster_id=b"cluster!", sender=NODE, sequence=2**32))


def test_encode_unchecked_leaves_bounds_to_receiver() -> None:
    data = encode_unchecked(Ack(cluster_id=b"cluster!", sender=NODE, sequence=2**32))
    with pytest.raises(ProtocolError, match=r"\$\.q"):
        decode(data, Ack)
