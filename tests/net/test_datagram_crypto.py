"""Sealed datagrams: each is believed once, by the node that it is for."""

from __future__ import annotations

import os

import pytest

from gossipcache.dht.membership.broadcast import SEAL_OVERHEAD_BYTES
from gossipcache.errors import IntegrityError
from gossipcache.net import datagram_crypto as boxes_module
from gossipcache.net.datagram_crypto import WINDOW, Boxes
from gossipcache.protocol.signing import Identity

ONE, TWO, THREE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))


def boxes(identity: Identity) -> Boxes:
    return Boxes(identity, os.urandom)


def test_the_receiver_learns_sender_and_data() -> None:
    sealed = boxes(ONE).seal(b"news", TWO.public_key)
    assert len(sealed) == len(b"news") + SEAL_OVERHEAD_BYTES
    assert boxes(TWO).open(sealed) == (ONE.public_key, b"news")


def test_nobody_else_opens_it_and_no_bit_can_be_changed() -> None:
    sealed = boxes(ONE).seal(b"news", TWO.public_key)
    with pytest.raises(IntegrityError):
        boxes(THREE).open(sealed)
    for place in range(len(sealed)):
        changed = bytearray(sealed)
        changed[place] ^= 1
        with pytest.raises(IntegrityError):
            boxes(TWO).open(bytes(changed))


def test_noise_of_any_length_is_refused() -> None:
    receiver = boxes(TWO)
    for size in range(100):
        for noise in (bytes(size), (ONE.public_key + os.urandom(68))[:size]):
            with pytest.raises(IntegrityError):
                receiver.open(noise)


def test_a_node_with_a_copy_of_the_own_key_is_not_heard() -> None:
    with pytest.raises(IntegrityError, match="another machine"):
        boxes(ONE).open(boxes(ONE).seal(b"news", ONE.public_key))


def test_a_datagram_that_is_sent_back_is_refused() -> None:
    """Both directions share one key, so only the nonce tells them apart."""
    sender = boxes(ONE)
    sealed = sender.seal(b"news", TWO.public_key)
    with pytest.raises(IntegrityError):
        sender.open(sealed)
    with pytest.raises(IntegrityError, match="sent back"):
        sender.open(TWO.public_key + sealed[32:])


def test_datagrams_may_come_out_of_order_but_only_once() -> None:
    sender, receiver = boxes(ONE), boxes(TWO)
    sealed = [sender.seal(bytes([number % 256]), TWO.public_key) for number in range(WINDOW + 2)]
    for datagram in (sealed[5], sealed[3], sealed[-1], sealed[4]):
        receiver.open(datagram)
    for again in (sealed[5], sealed[3], sealed[-1], sealed[4], sealed[0], sealed[1]):
        with pytest.raises(IntegrityError, match="came before"):
            receiver.open(again)
    receiver.open(sealed[2])


def test_the_senders_that_were_heard_last_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(boxes_module, "_MAX_SENDERS", 2)
    receiver = boxes(THREE)
    old, *late = (boxes(one).seal(b"news", THREE.public_key) for one in (ONE, ONE, TWO))
    for datagram in (old, *late):
        receiver.open(datagram)
    for datagram in late:
        with pytest.raises(IntegrityError, match="came before"):
            receiver.open(datagram)
    receiver.open(old)


def test_a_restarted_sender_is_heard_and_its_old_datagrams_are_not() -> None:
    sender, receiver = boxes(ONE), boxes(TWO)
    old = sender.seal(b"old", TWO.public_key)
    receiver.open(old)
    assert receiver.open(boxes(ONE).seal(b"new", TWO.public_key))[1] == b"new"
    with pytest.raises(IntegrityError, match="came before"):
        receiver.open(old)


def test_what_is_remembered_of_one_sender_does_not_grow() -> None:
    sender, receiver = boxes(ONE), boxes(TWO)
    for _ in range(3 * WINDOW):
        receiver.open(sender.seal(b"", TWO.public_key))
    ((_, seen),) = receiver._received.values()
    assert seen.bit_length() <= WINDOW


def test_of_many_senders_those_that_are_silent_are_forgotten_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(boxes_module, "_MAX_SENDERS", 2)
    senders = [boxes(Identity(bytes([number]) * 32)) for number in (1, 3, 4)]
    receiver = boxes(TWO)
    for number in (0, 1, 0, 2):
        last = senders[number].seal(b"", TWO.public_key)
        receiver.open(last)
        if number == 0:
            talkative = last
    with pytest.raises(IntegrityError, match="before"):
        receiver.open(talkative)
