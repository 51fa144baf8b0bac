"""Tests for datagram encryption and replay protection."""

import os

import pytest

from gossipcache.dht.membership.broadcast import ENCRYPTION_OVERHEAD_BYTES
from gossipcache.errors import IntegrityError
from gossipcache.net import datagram_crypto
from gossipcache.net.datagram_crypto import REPLAY_WINDOW_SIZE, DatagramCipher
from gossipcache.protocol.signing import Identity

ONE, TWO, THREE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))


def make_cipher(identity: Identity) -> DatagramCipher:
    return DatagramCipher(identity, os.urandom)


def test_decrypt_returns_sender_and_plaintext() -> None:
    encrypted = make_cipher(ONE).encrypt_datagram(b"data", TWO.public_key)
    assert len(encrypted) == len(b"data") + ENCRYPTION_OVERHEAD_BYTES
    assert make_cipher(TWO).decrypt_datagram(encrypted) == (ONE.public_key, b"data")


def test_decrypt_rejects_wrong_receiver_and_modified_bytes() -> None:
    encrypted = make_cipher(ONE).encrypt_datagram(b"data", TWO.public_key)
    with pytest.raises(IntegrityError):
        make_cipher(THREE).decrypt_datagram(encrypted)
    for offset in range(len(encrypted)):
        changed = bytearray(encrypted)
        changed[offset] ^= 1
        with pytest.raises(IntegrityError):
            make_cipher(TWO).decrypt_datagram(bytes(changed))


def test_decrypt_rejects_garbage_of_any_length() -> None:
    receiver = make_cipher(TWO)
    for size in range(100):
        for noise in (bytes(size), (ONE.public_key + os.urandom(68))[:size]):
            with pytest.raises(IntegrityError):
                receiver.decrypt_datagram(noise)


def test_decrypt_rejects_sender_with_own_key() -> None:
    with pytest.raises(IntegrityError, match="node's key"):
        make_cipher(ONE).decrypt_datagram(
            make_cipher(ONE).encrypt_datagram(b"data", ONE.public_key)
        )


def test_decrypt_rejects_reflected_datagram() -> None:
    """Both directions share a key, so only the nonce distinguishes them."""
    sender = make_cipher(ONE)
    encrypted = sender.encrypt_datagram(b"data", TWO.public_key)
    with pytest.raises(IntegrityError):
        sender.decrypt_datagram(encrypted)
    with pytest.raises(IntegrityError, match="reflected"):
        sender.decrypt_datagram(TWO.public_key + encrypted[32:])


def test_replay_window_allows_reordering_and_rejects_duplicates() -> None:
    sender, receiver = make_cipher(ONE), make_cipher(TWO)
    encrypted = [
        sender.encrypt_datagram(bytes([number % 256]), TWO.public_key)
        for number in range(REPLAY_WINDOW_SIZE + 2)
    ]
    for datagram in (encrypted[5], encrypted[3], encrypted[-1], encrypted[4]):
        receiver.decrypt_datagram(datagram)
    for replay in (
        encrypted[5],
        encrypted[3],
        encrypted[-1],
        encrypted[4],
        encrypted[0],
        encrypted[1],
    ):
        with pytest.raises(IntegrityError, match="replayed"):
            receiver.decrypt_datagram(replay)
    receiver.decrypt_datagram(encrypted[2])


def test_replay_windows_are_kept_for_most_recent_senders(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(datagram_crypto, "_MAX_REPLAY_WINDOWS", 2)
    receiver = make_cipher(THREE)
    old, *late = (
        make_cipher(identity).encrypt_datagram(b"data", THREE.public_key)
        for identity in (ONE, ONE, TWO)
    )
    for datagram in (old, *late):
        receiver.decrypt_datagram(datagram)
    for datagram in late:
        with pytest.raises(IntegrityError, match="replayed"):
            receiver.decrypt_datagram(datagram)
    receiver.decrypt_datagram(old)


def test_sender_restart_does_not_allow_replays() -> None:
    sender, receiver = make_cipher(ONE), make_cipher(TWO)
    old = sender.encrypt_datagram(b"old", TWO.public_key)
    receiver.decrypt_datagram(old)
    assert (
        receiver.decrypt_datagram(make_cipher(ONE).encrypt_datagram(b"new", TWO.public_key))[1]
        == b"new"
    )
    with pytest.raises(IntegrityError, match="replayed"):
        receiver.decrypt_datagram(old)


def test_replay_window_size_is_bounded() -> None:
    sender, receiver = make_cipher(ONE), make_cipher(TWO)
    for _ in range(3 * REPLAY_WINDOW_SIZE):
        receiver.decrypt_datagram(sender.encrypt_datagram(b"", TWO.public_key))
    ((_, seen),) = receiver._replay_windows.values()
    assert seen.bit_length() <= REPLAY_WINDOW_SIZE


def test_replay_windows_are_evicted_in_lru_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(datagram_crypto, "_MAX_REPLAY_WINDOWS", 2)
    senders = [make_cipher(Identity(bytes([number]) * 32)) for number in (1, 3, 4)]
    receiver = make_cipher(TWO)
    for number in (0, 1, 0, 2):
        last = senders[number].encrypt_datagram(b"", TWO.public_key)
        receiver.decrypt_datagram(last)
        if number == 0:
            active_sender_datagram = last
    with pytest.raises(IntegrityError, match="replayed"):
        receiver.decrypt_datagram(active_sender_datagram)
