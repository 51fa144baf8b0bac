"""Invite tokens, which users copy from one machine to another.

A token is `gc1-` and lowercase base32, so that a double click selects the data and chat apps do not
reformat it. It has these fields, with sizes in bytes:

    root hash   SHA-256 of the root certificate, truncated (16)
    key hash    SHA-256 of the public signing key, truncated (12)
    claims      invite ID (5), role (1), expiry in Unix minutes or 0 (4), uses or 0 (2), MAC (16)
    addresses   for each: length, plus 128 for a host name (1), host, port (2)
    checksum    SHA-256 of the above, truncated, to detect typos (3)

The MAC key is derived from the cluster's signing key, because only trusted members verify tokens
and all of them hold that key. The key hash keeps a joining node from revealing its token to the
holder of a retired signing key.
"""

import base64
import hashlib
import hmac
import ipaddress
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

from gossipcache.errors import NotPermitted, UsageError
from gossipcache.model.ids import INVITE_ID_BYTES, Address
from gossipcache.protocol.signing import Identity, PublicKey

INVITE_PREFIX = "gc1"
WANTED_SCHEDULERS = 5
INVITE_NONCE_BYTES = INVITE_ID_BYTES - 1
ROOT_HASH_BYTES, KEY_HASH_BYTES = 16, 12
_CLAIMS_STRUCT = struct.Struct(f">{INVITE_ID_BYTES}sBIH")
_MAC_BYTES, _CHECKSUM_BYTES = 16, 3
SIGNED_CLAIMS_BYTES = _CLAIMS_STRUCT.size + _MAC_BYTES
MAX_TOKEN_ADDRESSES = 3
_HOSTNAME_FLAG = 0x80


class InviteRole(IntEnum):
    """What the nodes that join with an invite become."""

    PEER = 1
    """Untrusted. They may write only the prefixes that the policy grants to the invite."""
    SCHEDULER = 2
    AUTO = 3
    """Trusted, and schedulers while the cluster has fewer than `WANTED_SCHEDULERS`."""


@dataclass(frozen=True, slots=True)
class InviteClaims:
    """What an invite token grants."""

    invite: bytes
    role: InviteRole
    expires_at: float | None = None
    """A Unix timestamp, which the token rounds up to a minute."""
    max_uses: int | None = None
    """How many nodes may join with the token."""


@dataclass(frozen=True, slots=True)
class InviteToken:
    """A parsed invite token."""

    root_hash: bytes
    key_hash: bytes
    token: bytes
    addresses: tuple[Address, ...]


_NEW_INVITE_HINT = 'run "gossipcache cluster invite" on a scheduler to get a new token'


def sign_invite_claims(signing_key: Identity, claims: InviteClaims) -> bytes:
    """Pack an invite's claims and append a MAC."""
    expires_at = claims.expires_at
    minutes = 0 if expires_at is None else min(max(1, -int(-expires_at // 60)), 2**32 - 1)
    fields = _CLAIMS_STRUCT.pack(claims.invite, claims.role, minutes, claims.max_uses or 0)
    return fields + _compute_mac(signing_key, fields)


def verify_invite_claims(token: bytes, signing_key: Identity, now: float) -> InviteClaims:
    """Verify a token's MAC and expiry, and return its claims.

    `now` is a Unix timestamp. Raises `NotPermitted` if the token is invalid or has expired.
    """
    fields, mac = token[: _CLAIMS_STRUCT.size], token[_CLAIMS_STRUCT.size :]
    if len(token) != SIGNED_CLAIMS_BYTES or not hmac.compare_digest(
        mac, _compute_mac(signing_key, fields)
    ):
        raise NotPermitted("invite token is no longer valid", _NEW_INVITE_HINT)
    invite, role, minutes, max_uses = _CLAIMS_STRUCT.unpack(fields)
    if minutes and now >= minutes * 60:
        raise NotPermitted("invite token has expired", _NEW_INVITE_HINT)
    return InviteClaims(invite, InviteRole(role), minutes * 60 or None, max_uses or None)


def _compute_mac(signing_key: Identity, fields: bytes) -> bytes:
    key = hashlib.blake2b(signing_key.seed, person=b"gossipcache-inv", digest_size=32).digest()
    return hmac.digest(key, fields, "sha256")[:_MAC_BYTES]


def create_invite_id(signing_key: Identity, nonce: bytes, *, is_trusted: bool) -> bytes:
    """Return an invite ID whose last byte is a check digit, made from `INVITE_NONCE_BYTES`.

    The cluster keeps no list of invites. The check digit lets a trusted member tell a mistyped ID
    from an unused one, and tell whether the nodes that used it have the signing key.
    """
    check = _compute_mac(signing_key, nonce)[0] ^ is_trusted
    return nonce + bytes([check])


def hash_signing_key(key: PublicKey) -> bytes:
    """Return the fingerprint by which an invite token names the signing key."""
    return hashlib.sha256(key).digest()[:KEY_HASH_BYTES]


def format_invite_token(invite: InviteToken) -> str:
    """Format an invite token, raising `UsageError` if a host name cannot be encoded."""
    body = invite.root_hash[:ROOT_HASH_BYTES] + invite.key_hash + invite.token
    for address in invite.addresses:
        body += _pack_host(address.host) + struct.pack(">H", address.port)
    body += hashlib.sha256(body).digest()[:_CHECKSUM_BYTES]
    return INVITE_PREFIX + "-" + base64.b32encode(body).decode().rstrip("=").lower()


def parse_invite_token(text: str) -> InviteToken:
    """Parse an invite token, ignoring whitespace and case. Raises `UsageError` if it is invalid."""
    try:
        return _decode_token(text)
    except ValueError as error:
        raise UsageError(
            "invalid invite token: mistyped or incomplete",
            "run \"gossipcache cluster invite\" on a member, and pass the entire 'gc1-...' token or"
            " the path of a file that contains it",
        ) from error


def _decode_token(text: str) -> InviteToken:
    """Decode an invite token, or raise `ValueError`."""
    digits = "".join(text.split()).lower()
    if not digits.startswith(INVITE_PREFIX):
        raise ValueError("missing prefix")
    digits = digits.removeprefix(INVITE_PREFIX).lstrip("-").upper()
    body = base64.b32decode(digits + "=" * (-len(digits) % 8))
    body, checksum = body[:-_CHECKSUM_BYTES], body[-_CHECKSUM_BYTES:]
    if hashlib.sha256(body).digest()[:_CHECKSUM_BYTES] != checksum:
        raise ValueError("checksum mismatch")
    hashes_end = ROOT_HASH_BYTES + KEY_HASH_BYTES
    claims_end = hashes_end + SIGNED_CLAIMS_BYTES
    try:
        addresses = tuple(_unpack_addresses(body[claims_end:]))
    except (IndexError, struct.error) as error:
        raise ValueError("truncated address") from error
    root_hash, key_hash = body[:ROOT_HASH_BYTES], body[ROOT_HASH_BYTES:hashes_end]
    return InviteToken(root_hash, key_hash, body[hashes_end:claims_end], addresses)


def _pack_host(host: str) -> bytes:
    try:
        packed = ipaddress.ip_address(host).packed
        return bytes([len(packed)]) + packed
    except ValueError:
        pass
    try:
        name = host.encode("idna")
    except UnicodeError:
        name = b""
    if not 0 < len(name) < _HOSTNAME_FLAG:
        raise UsageError(
            f"host name is malformed or too long: {host}",
            "use an IP address or a shorter host name",
        )
    return bytes([_HOSTNAME_FLAG | len(name)]) + name


def _unpack_addresses(data: bytes) -> Iterable[Address]:
    while data:
        end = 1 + (data[0] & ~_HOSTNAME_FLAG)
        host, (port,) = data[1:end], struct.unpack(">H", data[end : end + 2])
        is_name = data[0] & _HOSTNAME_FLAG
        yield Address(host.decode() if is_name else str(ipaddress.ip_address(host)), port)
        data = data[end + 2 :]
