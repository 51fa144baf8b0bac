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
from gossipcache.protocol.policy import INVITE_BYTES
from gossipcache.protocol.signing import Identity

PREFIX, HANDOVER_PREFIX = "gc1", "gs1"
PEER, SCHEDULER, SCHEDULER_IF_FEW = 1, 2, 4
"""Roles in a token (bits). With the last one, a node becomes a scheduler only while the cluster has
fewer than `FEW_SCHEDULERS`."""
FEW_SCHEDULERS = 5
ROOT_HASH_BYTES = 16
SECRET_BYTES = 16
_FIELDS = struct.Struct(f">{INVITE_BYTES}sBI")
_MAC_BYTES, _CHECK_BYTES = 16, 3
TOKEN_BYTES = _FIELDS.size + _MAC_BYTES
MAX_ADDRESSES = 3
_IS_NAME = 0x80


@dataclass(frozen=True, slots=True)
class Token:
    """What a scheduler reads from a token that is valid now."""

    invite: bytes
    roles: int


@dataclass(frozen=True, slots=True)
class Code:
    """What a newcomer reads from a code."""

    root_hash: bytes
    token: bytes
    addresses: tuple[Address, ...]


_NEW_CODE = "get a new one: run `gossipcache cluster invite` on a scheduler"


def make_token(signing_key: Identity, invite: bytes, roles: int, ends_at: float | None) -> bytes:
    """A token for `invite` (5 random bytes). `ends_at`: seconds since 1970, None for no end."""
    minutes = 0 if ends_at is None else min(max(1, -int(-ends_at // 60)), 2**32 - 1)
    fields = _FIELDS.pack(invite, roles, minutes)
    return fields + _mac(signing_key, fields)


def open_token(token: bytes, signing_key: Identity, now: float) -> Token:
    """Checks a token at the time `now` (seconds since 1970). Raises `NotPermitted`."""
    fields, mac = token[: _FIELDS.size], token[_FIELDS.size :]
    if len(token) != TOKEN_BYTES or not hmac.compare_digest(mac, _mac(signing_key, fields)):
        raise NotPermitted("the code is not valid any more", _NEW_CODE)
    invite, roles, minutes = _FIELDS.unpack(fields)
    if minutes and now >= minutes * 60:
        raise NotPermitted("the code has ended", _NEW_CODE)
    return Token(invite, roles)


def _mac(signing_key: Identity, fields: bytes) -> bytes:
    key = hashlib.blake2b(signing_key.seed, person=b"gossipcache-inv", digest_size=32).digest()
    return hmac.digest(key, fields, "sha256")[:_MAC_BYTES]


def write_code(root_hash: bytes, token: bytes, addresses: Iterable[Address]) -> str:
    """The text of a code. Raises `UsageError` for a name that has no place in a code."""
    return _text(PREFIX, root_hash[:ROOT_HASH_BYTES] + token, addresses)


def read_code(text: str) -> Code:
    """Reads a code. Spaces, line breaks and capital letters do not matter. Raises `UsageError`."""
    try:
        head, addresses = _read(PREFIX, text, ROOT_HASH_BYTES + TOKEN_BYTES)
    except ValueError as error:
        raise UsageError(
            "this is no code and no file with one, or it has a typing error",
            "copy the whole line that `gossipcache cluster invite` prints, from `gc1-` to its end",
        ) from error
    return Code(head[:ROOT_HASH_BYTES], head[ROOT_HASH_BYTES:], addresses)


@dataclass(frozen=True, slots=True)
class HandoverCode:
    """By this two machines find and trust each other once."""

    secret: bytes
    addresses: tuple[Address, ...]
    """Of the machine that waits for the other one."""

    def __str__(self) -> str:
        return _text(HANDOVER_PREFIX, self.secret, self.addresses)


def read_handover_code(text: str) -> HandoverCode:
    """As `read_code`."""
    try:
        return HandoverCode(*_read(HANDOVER_PREFIX, text, SECRET_BYTES))
    except ValueError as error:
        raise UsageError(
            "this is no code of `gossipcache send`, or it has a typing error",
            "copy the whole line that the other machine shows, from `gs1-` to its end",
        ) from error


def _text(prefix: str, head: bytes, addresses: Iterable[Address]) -> str:
    body = head
    for address in addresses:
        body += _packed(address.host) + struct.pack(">H", address.port)
    body += hashlib.sha256(body).digest()[:_CHECK_BYTES]
    return prefix + "-" + base64.b32encode(body).decode().rstrip("=").lower()


def _read(prefix: str, text: str, head_bytes: int) -> tuple[bytes, tuple[Address, ...]]:
    """What stands before the addresses, and these. Raises `ValueError`."""
    letters = "".join(text.split()).lower()
    if not letters.startswith(prefix):
        raise ValueError("no code")
    letters = letters.removeprefix(prefix).lstrip("-").upper()
    body = base64.b32decode(letters + "=" * (-len(letters) % 8))
    body, check = body[:-_CHECK_BYTES], body[-_CHECK_BYTES:]
    if hashlib.sha256(body).digest()[:_CHECK_BYTES] != check:
        raise ValueError("a wrong checksum")
    try:
        return body[:head_bytes], tuple(_addresses(body[head_bytes:]))
    except (IndexError, struct.error) as error:
        raise ValueError("a code that ends too early") from error


def _packed(host: str) -> bytes:
    try:
        packed = ipaddress.ip_address(host).packed
        return bytes([len(packed)]) + packed
    except ValueError:
        pass
    try:
        name = host.encode("idna")
    except UnicodeError:
        name = b""
    if not 0 < len(name) < _IS_NAME:
        raise UsageError(
            f"{host} is no name, or too long for a code", "give an IP address or a shorter name"
        )
    return bytes([_IS_NAME | len(name)]) + name


def _addresses(data: bytes) -> Iterable[Address]:
    while data:
        end = 1 + (data[0] & ~_IS_NAME)
        host, (port,) = data[1:end], struct.unpack(">H", data[end : end + 2])
        is_name = data[0] & _IS_NAME
        yield Address(host.decode() if is_name else str(ipaddress.ip_address(host)), port)
        data = data[end + 2 :]
