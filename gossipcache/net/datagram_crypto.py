"""Datagrams encrypted between two nodes (NaCl Box: X25519, XSalsa20-Poly1305).

    sender's public key 32 | nonce: run 15, side 1, number 8 | tag 16, ciphertext

The number grows with each datagram, and `run` is random and new for each run of a node. So no nonce
is used twice, and the receiver drops a datagram that comes again. After its own start a node can
take an older datagram once. No message does harm then: all news is signed and versioned.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import lru_cache

import nacl.exceptions
import nacl.public

from gossipcache.errors import IntegrityError
from gossipcache.protocol.signing import Identity, PublicKey

_KEY_BYTES, _NONCE_BYTES = 32, 24
_RUN_BYTES, _NUMBER_BYTES = 15, 8
WINDOW = 1024
"""Datagrams that are older than the newest one by this many are dropped."""
_MAX_SENDERS = 4096
_MAX_BOXES = 1024


class Boxes:
    """Seals and opens the datagrams of one node."""

    def __init__(self, identity: Identity, entropy: Callable[[int], bytes]) -> None:
        self._own_key = identity.public_key
        self._run = entropy(_RUN_BYTES)
        self._sent = 0
        self._box_with: Callable[[PublicKey], nacl.public.Box] = lru_cache(_MAX_BOXES)(identity.box)
        self._received: OrderedDict[tuple[PublicKey, bytes], tuple[int, int]] = OrderedDict()
        """By sender and run: the highest number, and which of the last ones came (bits)."""

    def seal(self, data: bytes, receiver: PublicKey) -> bytes:
        """A datagram for `receiver`."""
        self._sent += 1
        nonce = self._run + self._side(self._own_key, receiver) + self._sent.to_bytes(_NUMBER_BYTES)
        return self._own_key + bytes(self._box_with(receiver).encrypt(data, nonce))

    def open(self, datagram: bytes) -> tuple[PublicKey, bytes]:
        """The sender's key and the data. Raises `IntegrityError`."""
        sender, sealed = datagram[:_KEY_BYTES], datagram[_KEY_BYTES:]
        nonce = sealed[:_NONCE_BYTES]
        if sender == self._own_key:
            raise IntegrityError("a datagram of another machine with this node's key")
        try:
            data = self._box_with(sender).decrypt(sealed)
        except (nacl.exceptions.CryptoError, ValueError, TypeError) as error:
            raise IntegrityError("a datagram that no node has sealed for this one") from error
        if nonce[_RUN_BYTES : _RUN_BYTES + 1] != self._side(sender, self._own_key):
            raise IntegrityError("a datagram of this node that was sent back")
        self._check_new((sender, nonce[:_RUN_BYTES]), int.from_bytes(nonce[_RUN_BYTES + 1 :]))
        return sender, data

    @staticmethod
    def _side(sender: PublicKey, receiver: PublicKey) -> bytes:
        """Both directions share one key, so each has nonces of its own."""
        return b"\1" if sender > receiver else b"\0"

    def _check_new(self, run: tuple[PublicKey, bytes], number: int) -> None:
        highest, seen = self._received.pop(run, (0, 0))
        ahead = max(0, number - highest)
        highest += ahead
        seen = seen << min(ahead, WINDOW) & (1 << WINDOW) - 1
        age = highest - number
        is_new = age < WINDOW and not seen >> age & 1
        if is_new:
            seen |= 1 << age
        self._received[run] = highest, seen
        if len(self._received) > _MAX_SENDERS:
            self._received.popitem(last=False)
        if not is_new:
            raise IntegrityError("a datagram that came before")
