"""Tests for datagram encryption and replay protection."""

from __future__ import annotations

import os

import pytest

from gossipcache.dht.membership.broadcast import ENCRYPTION_OVERHEAD_BYTES
from gossipcache.errors import IntegrityError
from gossipcache.net import datagram_crypto
from gossipcache.net.datagram_crypto import REPLAY_WINDOW_SIZE, DatagramCipher
from gossipcache.protocol.signing import Identity

ONE, TWO, THREE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))


def boxes(identity: Identity) -> DatagramCipher:
    return DatagramCipher(identity, os.urandom)


def test_the_receiver_learns_sender_and_data() -> None:
    sealed = boxes(ONE).encrypt_datagram(b"data", TWO.public_key)
    assert len(sealed) == len(b"data") + ENCRYPTION_OVERHEAD_BYTES
    assert boxes(TWO).decrypt_datagram(sealed) == (ONE.public_key, b"data")


def test_nobody_else_opens_it_and_no_bit_can_be_changed() -> None:
    sealed = boxes(ONE).encrypt_datagram(b"data", TWO.public_key)
    with pytest.raises(IntegrityError):
        boxes(THREE).decrypt_datagram(sealed)
    for place in range(len(sealed)):
        changed = bytearray(sealed)
        changed[place] ^= 1
        with pytest.raises(IntegrityError):
            boxes(TWO).decrypt_datagram(bytes(changed))


def test_noise_of_any_length_is_refused() -> None:
    receiver = boxes(TWO)
    for size in range(100):
        for noise in (bytes(size), (ONE.public_key + os.urandom(68))[:size]):
            with pytest.raises(IntegrityError):
                receiver.decrypt_datagram(noise)


def test_a_node_with_a_copy_of_the_own_key_is_not_heard() -> None:
    with pytest.raises(IntegrityError, match="node's key"):
        boxes(ONE).decrypt_datagram(boxes(ONE).encrypt_datagram(b"data", ONE.public_key))


def test_a_datagram_that_is_sent_back_is_refused() -> None:
    """Both directions share a key, so only the nonce distinguishes them."""
    sender = boxes(ONE)
    sealed = sender.encrypt_datagram(b"data", TWO.public_key)
    with pytest.raises(IntegrityError):
        sender.decrypt_datagram(sealed)
    with pytest.raises(IntegrityError, match="reflected"):
        sender.decrypt_datagram(TWO.public_key + sealed[32:])


def test_datagrams_may_come_out_of_order_but_only_once() -> None:
    sender, receiver = boxes(ONE), boxes(TWO)
    sealed = [
        sender.encrypt_datagram(bytes([number % 256]), TWO.public_key)
        for number in range(REPLAY_WINDOW_SIZE + 2)
    ]
    for datagram in (sealed[5], sealed[3], sealed[-1], sealed[4]):
        receiver.decrypt_datagram(datagram)
    for again in (sealed[5], sealed[3], sealed[-1], sealed[4], sealed[0], sealed[1]):
        with pytest.raises(IntegrityError, match="replayed"):
            receiver.decrypt_datagram(again)
    receiver.decrypt_datagram(sealed[2])


def test_the_senders_that_were_heard_last_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datagram_crypto, "_MAX_REPLAY_WINDOWS", 2)
    receiver = boxes(THREE)
    old, *late = (boxes(one).encrypt_datagram(b"data", THREE.public_key) for one in (ONE, ONE, TWO))
    for datagram in (old, *late):
        receiver.decrypt_datagram(datagram)
    for datagram in late:
        with pytest.raises(IntegrityError, match="replayed"):
            receiver.decrypt_datagram(datagram)
    receiver.decrypt_datagram(old)


def test_a_restarted_sender_is_heard_and_its_old_datagrams_are_not() -> None:
    sender, receiver = boxes(ONE), boxes(TWO)
    old = sender.encrypt_datagram(b"old", TWO.public_key)
    receiver.decrypt_datagram(old)
    assert (
        receiver.decrypt_datagram(boxes(ONE).encrypt_datagram(b"new", TWO.public_key))[1] == b"new"
    )
    with pytest.raises(IntegrityError, match="replayed"):
        receiver.decrypt_datagram(old)


def test_what_is_remembered_of_one_sender_does_not_grow() -> None:
    sender, receiver = boxes(ONE), boxes(TWO)
    for _ in range(3 * REPLAY_WINDOW_SIZE):
        receiver.decrypt_datagram(sender.encrypt_datagram(b"", TWO.public_key))
    ((_, seen),) = receiver._replay_windows.values()
    assert seen.bit_length() <= REPLAY_WINDOW_SIZE


def test_of_many_senders_those_that_are_silent_are_forgotten_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(datagram_crypto, "_MAX_REPLAY_WINDOWS", 2)
    senders = [boxes(Identity(bytes([number]) * 32)) for number in (1, 3, 4)]
    receiver = boxes(TWO)
    for number in (0, 1, 0, 2):
        last = senders[number].encrypt_datagram(b"", TWO.public_key)
        receiver.decrypt_datagram(last)
        if number == 0:
            talkative = last
    with pytest.raises(IntegrityError, match="replayed"):
        receiver.decrypt_datagram(talkative)
