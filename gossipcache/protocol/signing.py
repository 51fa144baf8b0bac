"""Ed25519 node keys and signed statements (RFC 8032).

A signature covers the encoded payload, prefixed with a domain separator. Payloads are decoded only
after their signature has been verified.

Up to 16 manifests can share one signature over the root of a Merkle tree. Each carries its own
inclusion proof, so it can be verified independently of the others.
"""

import base64
from collections.abc import Iterator, Sequence
from functools import lru_cache
from hashlib import blake2b
from typing import Annotated

import nacl.exceptions
import nacl.public
import nacl.signing
from msgspec import Meta

from gossipcache.errors import IntegrityError
from gossipcache.model.ids import NodeId, derive_node_id
from gossipcache.protocol.codec import MAX_MESSAGE_BYTES, CompactRecord

SEED_BYTES = 32
SIGNATURE_BYTES = 64
BATCH_DOMAIN = b"gossipcache/batch/1"
MAX_BATCH_TREE_DEPTH = 4
MAX_SIGNATURE_BATCH_SIZE = 2**MAX_BATCH_TREE_DEPTH
"""How many payloads share a signature. More would save little time and lengthen every proof."""
_HASH_BYTES = 32
_EMPTY_LEAF = bytes(_HASH_BYTES)
"""The leaf used to pad a Merkle tree to a power of two."""
_LEAF_PERSONALIZATION = b"gossipcache/leaf"
_NODE_PERSONALIZATION = b"gossipcache/node"
_MAX_SIGNATURE_BYTES = SIGNATURE_BYTES + 1 + MAX_BATCH_TREE_DEPTH * _HASH_BYTES

_PKCS8_PREFIX = bytes.fromhex("302e020100300506032b657004220420")
_PEM_TEMPLATE = "-----BEGIN PRIVATE KEY-----\n{}\n-----END PRIVATE KEY-----\n"

PublicKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
Signature = Annotated[bytes, Meta(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]
SignatureWithProof = Annotated[
    bytes, Meta(min_length=SIGNATURE_BYTES, max_length=_MAX_SIGNATURE_BYTES)
]


class Signed(CompactRecord, frozen=True):
    """A CBOR payload with the signer's public key and signature.

    A batch signature is followed by an inclusion proof: the leaf index (one byte) and the sibling
    hashes from the leaf up to the root.
    """

    payload: Annotated[bytes, Meta(max_length=MAX_MESSAGE_BYTES)]
    key: PublicKey
    signature: SignatureWithProof

    @property
    def encoded_size_bound(self) -> int:
        """An upper bound on the bytes that this adds to a message, with the fields around it."""
        return len(self.payload) + len(self.key) + len(self.signature) + 240

    @property
    def signer(self) -> NodeId:
        """The node ID of the claimed signer. Do not trust it until the signature is verified."""
        return derive_node_id(self.key)


class Identity:
    """An Ed25519 key pair, derived from a secret 32-byte seed."""

    def __init__(self, seed: bytes) -> None:
        self._key = nacl.signing.SigningKey(seed)
        self.public_key = bytes(self._key.verify_key)
        self.node_id = derive_node_id(self.public_key)

    @property
    def seed(self) -> bytes:
        """The private key."""
        return bytes(self._key)

    def export_private_key_pem(self) -> str:
        """Return the private key as PKCS #8 PEM (RFC 8410), for the `ssl` module."""
        return _PEM_TEMPLATE.format(base64.b64encode(_PKCS8_PREFIX + self.seed).decode())

    def make_nacl_box(self, other: PublicKey) -> nacl.public.Box:
        """Create a NaCl box for authenticated encryption with the holder of the key `other`."""
        public_key = nacl.signing.VerifyKey(other).to_curve25519_public_key()
        return nacl.public.Box(self._key.to_curve25519_private_key(), public_key)

    def sign(self, domain: bytes, payload: bytes) -> Signed:
        """Sign `payload`. The signature is valid only for `domain`."""
        signature = self._key.sign(_prefix_domain(domain, payload)).signature
        return Signed(payload, self.public_key, signature)

    def sign_batch(self, domain: bytes, payloads: Sequence[bytes]) -> list[Signed]:
        """Sign payloads with one signature per batch. Verify the results with `verify_batched`."""
        signed: list[Signed] = []
        for start in range(0, len(payloads), MAX_SIGNATURE_BATCH_SIZE):
            signed += self._sign_merkle_root(
                domain, payloads[start : start + MAX_SIGNATURE_BATCH_SIZE]
            )
        return signed

    def _sign_merkle_root(self, domain: bytes, payloads: Sequence[bytes]) -> Iterator[Signed]:
        if len(payloads) == 1:
            yield self.sign(domain, payloads[0])
            return
        levels = _build_merkle_tree([_hash_leaf(domain, payload) for payload in payloads])
        signature = self.sign(BATCH_DOMAIN, levels[-1][0]).signature
        for index, payload in enumerate(payloads):
            siblings = [level[index >> height ^ 1] for height, level in enumerate(levels[:-1])]
            signature_with_proof = b"".join((signature, bytes((index,)), *siblings))
            yield Signed(payload, self.public_key, signature_with_proof)


def verify(signed: Signed, domain: bytes) -> bytes:
    """Verify the signature for `domain` and return the payload, or raise `IntegrityError`."""
    _verify_signature(signed.key, _prefix_domain(domain, signed.payload), signed.signature)
    return signed.payload


def verify_batched(signed: Signed, domain: bytes) -> bytes:
    """Verify a plain or batch signature and return the payload, or raise `IntegrityError`."""
    if len(signed.signature) == SIGNATURE_BYTES:
        return verify(signed, domain)
    signature, proof = signed.signature[:SIGNATURE_BYTES], signed.signature[SIGNATURE_BYTES:]
    _verify_root_signature(
        signed.key, _compute_root_from_proof(_hash_leaf(domain, signed.payload), proof), signature
    )
    return signed.payload


def _verify_signature(key: bytes, message: bytes, signature: bytes) -> None:
    try:
        nacl.signing.VerifyKey(key).verify(message, signature)
    except (nacl.exceptions.CryptoError, ValueError) as error:
        raise IntegrityError("invalid signature") from error


@lru_cache(maxsize=256)
def _verify_root_signature(key: bytes, root: bytes, signature: bytes) -> None:
    # `lru_cache` does not cache exceptions, so only valid signatures take up entries.
    _verify_signature(key, _prefix_domain(BATCH_DOMAIN, root), signature)


def _compute_root_from_proof(leaf: bytes, proof: bytes) -> bytes:
    """Compute the Merkle root from a leaf and its inclusion proof.

    The proof is the leaf index followed by one sibling hash per level. Bit `i` of the index is set
    if the sibling at level `i` is on the left.
    """
    depth, rest = divmod(len(proof) - 1, _HASH_BYTES)
    index = proof[0]
    if rest or not 1 <= depth <= MAX_BATCH_TREE_DEPTH or index >> depth:
        raise IntegrityError("malformed batch signature")
    for height in range(depth):
        sibling = proof[1 + height * _HASH_BYTES : 1 + (height + 1) * _HASH_BYTES]
        leaf = _hash_node(sibling, leaf) if index >> height & 1 else _hash_node(leaf, sibling)
    return leaf


def _build_merkle_tree(leaves: list[bytes]) -> list[list[bytes]]:
    """Return all levels of the tree, bottom up, after padding `leaves` to a power of two."""
    leaves += [_EMPTY_LEAF] * ((1 << (len(leaves) - 1).bit_length()) - len(leaves))
    levels = [leaves]
    while len(levels[-1]) > 1:
        children = levels[-1]
        levels.append(
            [_hash_node(children[left], children[left + 1]) for left in range(0, len(children), 2)]
        )
    return levels


def _hash_leaf(domain: bytes, payload: bytes) -> bytes:
    return blake2b(
        _prefix_domain(domain, payload), digest_size=_HASH_BYTES, person=_LEAF_PERSONALIZATION
    ).digest()


def _hash_node(left: bytes, right: bytes) -> bytes:
    return blake2b(left + right, digest_size=_HASH_BYTES, person=_NODE_PERSONALIZATION).digest()


def _prefix_domain(domain: bytes, payload: bytes) -> bytes:
    return len(domain).to_bytes(2, "big") + domain + payload
