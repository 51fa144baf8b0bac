"""The codes that users carry from one machine to another.

A prefix is followed by base32 in small letters, so that a double click selects it and no chat
program changes it. `gossipcache join gc1-…` invites nodes:

    SHA-256 of the root certificate, first 16 bytes
    token: invite 5, roles 1, end 4 (minutes since 1970, 0: none), MAC 16
    each address: length 1 (of a name: plus 128), IP address or name, port 2
    SHA-256 of all this, first 3 bytes, against typing errors

`gossipcache get gs1-…` fetches what one machine sends: a secret (16 bytes), addresses, and the same
end.

Only schedulers check tokens, and all of them have the signing key. So the key of the MAC comes from
that key.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import ipaddress
import struct
from collections.abc import Iterable
from dataclasses import dataclass

from gossipcache.errors import NotPermitted, UsageError
from gossipcache.model.ids import Address
from gossipcache.protocol.policy import INVITE_ID_BYTES
from gossipcache.protocol.signing import Identity

INVITE_PREFIX, TRANSFER_CODE_PREFIX = "gc1", "gs1"
ROLE_PEER, ROLE_SCHEDULER, ROLE_AUTO_SCHEDULER = 1, 2, 4
"""Roles in a token (bits). With the last one, a node becomes a scheduler only while the cluster has
fewer than `MAX_AUTO_SCHEDULERS`."""
MAX_AUTO_SCHEDULERS = 5
ROOT_HASH_BYTES = 16
TRANSFER_SECRET_BYTES = 16
_TOKEN_FIELDS = struct.Struct(f">{INVITE_ID_BYTES}sBI")
_MAC_BYTES, _CHECKSUM_BYTES = 16, 3
TOKEN_BYTES = _TOKEN_FIELDS.size + _MAC_BYTES
MAX_ADDRESSES = 3
_HOSTNAME_FLAG = 0x80


@dataclass(frozen=True, slots=True)
class InviteClaims:
    """What a scheduler reads from a token that is valid now."""

    invite: bytes
    roles: int


@dataclass(frozen=True, slots=True)
class InviteToken:
    """What a newcomer reads from a code."""

    root_hash: bytes
    token: bytes
    addresses: tuple[Address, ...]


_NEW_INVITE_HINT = "get a new one: run `gossipcache cluster invite` on a scheduler"


def sign_invite_claims(
    signing_key: Identity, invite: bytes, roles: int, expires_at: float | None
) -> bytes:
    """A token for `invite` (5 random bytes). `ends_at`: seconds since 1970, None for no end."""
    minutes = 0 if expires_at is None else min(max(1, -int(-expires_at // 60)), 2**32 - 1)
    fields = _TOKEN_FIELDS.pack(invite, roles, minutes)
    return fields + _compute_mac(signing_key, fields)


def verify_invite_claims(token: bytes, signing_key: Identity, now: float) -> InviteClaims:
    """Checks a token at the time `now` (seconds since 1970). Raises `NotPermitted`."""
    fields, mac = token[: _TOKEN_FIELDS.size], token[_TOKEN_FIELDS.size :]
    if len(token) != TOKEN_BYTES or not hmac.compare_digest(mac, _compute_mac(signing_key, fields)):
        raise NotPermitted("the code is not valid any more", _NEW_INVITE_HINT)
    invite, roles, minutes = _TOKEN_FIELDS.unpack(fields)
    if minutes and now >= minutes * 60:
        raise NotPermitted("the code has ended", _NEW_INVITE_HINT)
    return InviteClaims(invite, roles)


def _compute_mac(signing_key: Identity, fields: bytes) -> bytes:
    key = hashlib.blake2b(signing_key.seed, person=b"gossipcache-inv", digest_size=32).digest()
    return hmac.digest(key, fields, "sha256")[:_MAC_BYTES]


def format_invite_token(root_hash: bytes, token: bytes, addresses: Iterable[Address]) -> str:
    """The text of a code. Raises `UsageError` for a name that has no place in a code."""
    return _encode_base32(INVITE_PREFIX, root_hash[:ROOT_HASH_BYTES] + token, addresses)


def parse_invite_token(text: str) -> InviteToken:
    """Reads a code. Spaces, line breaks and capital letters do not matter. Raises `UsageError`."""
    try:
        head, addresses = _decode_base32(INVITE_PREFIX, text, ROOT_HASH_BYTES + TOKEN_BYTES)
    except ValueError as error:
        raise UsageError(
            "this is no code and no file with one, or it has a typing error",
            "copy the whole line that `gossipcache cluster invite` prints, from `gc1-` to its end",
        ) from error
    return InviteToken(head[:ROOT_HASH_BYTES], head[ROOT_HASH_BYTES:], addresses)


@dataclass(frozen=True, slots=True)
class TransferCode:
    """By this two machines find and trust each other once."""

    secret: bytes
    addresses: tuple[Address, ...]
    """Of the machine that waits for the other one."""

    def __str__(self) -> str:
        return _encode_base32(TRANSFER_CODE_PREFIX, self.secret, self.addresses)


def parse_transfer_code(text: str) -> TransferCode:
    """As `parse_invite_token`."""
    try:
        return TransferCode(*_decode_base32(TRANSFER_CODE_PREFIX, text, TRANSFER_SECRET_BYTES))
    except ValueError as error:
        raise UsageError(
            "this is no code of `gossipcache send`, or it has a typing error",
            "copy the whole line that the other machine shows, from `gs1-` to its end",
        ) from error


def _encode_base32(prefix: str, head: bytes, addresses: Iterable[Address]) -> str:
    body = head
    for address in addresses:
        body += _pack_host(address.host) + struct.pack(">H", address.port)
    body += hashlib.sha256(body).digest()[:_CHECKSUM_BYTES]
    return prefix + "-" + base64.b32encode(body).decode().rstrip("=").lower()


def _decode_base32(prefix: str, text: str, head_bytes: int) -> tuple[bytes, tuple[Address, ...]]:
    """What stands before the addresses, and these. Raises `ValueError`."""
    digits = "".join(text.split()).lower()
    if not digits.startswith(prefix):
        raise ValueError("no code")
    digits = digits.removeprefix(prefix).lstrip("-").upper()
    body = base64.b32decode(digits + "=" * (-len(digits) % 8))
    body, checksum = body[:-_CHECKSUM_BYTES], body[-_CHECKSUM_BYTES:]
    if hashlib.sha256(body).digest()[:_CHECKSUM_BYTES] != checksum:
        raise ValueError("a wrong checksum")
    try:
        return body[:head_bytes], tuple(_unpack_addresses(body[head_bytes:]))
    except (IndexError, struct.error) as error:
        raise ValueError("a code that ends too early") from error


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
            f"{host} is no name, or too long for a code", "give an IP address or a shorter name"
        )
    return bytes([_HOSTNAME_FLAG | len(name)]) + name


def _unpack_addresses(data: bytes) -> Iterable[Address]:
    while data:
        end = 1 + (data[0] & ~_HOSTNAME_FLAG)
        host, (port,) = data[1:end], struct.unpack(">H", data[end : end + 2])
        is_name = data[0] & _HOSTNAME_FLAG
        yield Address(host.decode() if is_name else str(ipaddress.ip_address(host)), port)
        data = data[end + 2 :]
