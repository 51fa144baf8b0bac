"""Encrypt datagrams between two nodes with NaCl Box (X25519, XSalsa20-Poly1305).

A datagram has this layout, with sizes in bytes:

    sender's public key 32 | nonce: run ID 15, direction 1, sequence number 8 | tag 16, ciphertext

The run ID is chosen at random when a node starts and the sequence number increases with every
datagram, so nonces never repeat and the receiver can reject replays. The replay window is not
persisted, so a restarted node may accept an old datagram once. That is harmless because membership
updates are signed and versioned.
"""

from collections.abc import Callable
from functools import lru_cache

import nacl.exceptions
import nacl.public
from cachetools import LRUCache

from gossipcache.errors import IntegrityError
from gossipcache.protocol.signing import Identity, PublicKey

_PUBLIC_KEY_BYTES, _NONCE_BYTES = 32, 24
_RUN_ID_BYTES, _SEQUENCE_BYTES = 15, 8
REPLAY_WINDOW_SIZE = 1024
"""A datagram is rejected if its sequence number is at least this far behind the highest seen."""
_MAX_REPLAY_WINDOWS = 4096
_BOX_CACHE_SIZE = 1024
_SenderRun = tuple[PublicKey, bytes]


class DatagramCipher:
    """Datagram encryption and replay protection for one node."""

    def __init__(self, identity: Identity, entropy: Callable[[int], bytes]) -> None:
        self._own_key = identity.public_key
        self._run_id = entropy(_RUN_ID_BYTES)
        self._sequence_number = 0
        self._get_box: Callable[[PublicKey], nacl.public.Box] = lru_cache(_BOX_CACHE_SIZE)(
            identity.make_nacl_box
        )
        self._replay_windows = LRUCache[_SenderRun, tuple[int, int]](_MAX_REPLAY_WINDOWS)
        """Maps (sender, run ID) to the highest sequence number and a bitmap of recent ones."""

    def encrypt_datagram(self, data: bytes, receiver: PublicKey) -> bytes:
        self._sequence_number += 1
        nonce = (
            self._run_id
            + self._get_direction_byte(self._own_key, receiver)
            + self._sequence_number.to_bytes(_SEQUENCE_BYTES)
        )
        return self._own_key + bytes(self._get_box(receiver).encrypt(data, nonce))

    def decrypt_datagram(self, datagram: bytes) -> tuple[PublicKey, bytes]:
        """Return the sender's public key and the plaintext, or raise `IntegrityError`."""
        sender, encrypted = datagram[:_PUBLIC_KEY_BYTES], datagram[_PUBLIC_KEY_BYTES:]
        nonce = encrypted[:_NONCE_BYTES]
        if sender == self._own_key:
            raise IntegrityError("datagram sender is using this node's key")
        try:
            data = self._get_box(sender).decrypt(encrypted)
        except (nacl.exceptions.CryptoError, ValueError, TypeError) as error:
            raise IntegrityError("cannot decrypt datagram: authentication failed") from error
        if nonce[_RUN_ID_BYTES : _RUN_ID_BYTES + 1] != self._get_direction_byte(
            sender, self._own_key
        ):
            raise IntegrityError("datagram was reflected back to its sender")
        self._update_replay_window(
            (sender, nonce[:_RUN_ID_BYTES]), int.from_bytes(nonce[_RUN_ID_BYTES + 1 :])
        )
        return sender, data

    @staticmethod
    def _get_direction_byte(sender: PublicKey, receiver: PublicKey) -> bytes:
        """Return a nonce byte that differs per direction, since both directions use one key."""
        return b"\1" if sender > receiver else b"\0"

    def _update_replay_window(self, sender_run: _SenderRun, sequence_number: int) -> None:
        highest, seen = self._replay_windows.get(sender_run, (0, 0))
        ahead = max(0, sequence_number - highest)
        highest += ahead
        seen = seen << min(ahead, REPLAY_WINDOW_SIZE) & (1 << REPLAY_WINDOW_SIZE) - 1
        age = highest - sequence_number
        is_new = age < REPLAY_WINDOW_SIZE and not seen >> age & 1
        if is_new:
            seen |= 1 << age
        self._replay_windows[sender_run] = highest, seen
        if not is_new:
            raise IntegrityError("datagram was replayed or is too old")
