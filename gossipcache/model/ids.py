"""Identifiers of nodes, tasks and digests, and network addresses."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass
from functools import lru_cache
from typing import NewType

from gossipcache.errors import UsageError, WrongType

NodeId = NewType("NodeId", bytes)
"""BLAKE2b-128 of a node's Ed25519 public key, 16 bytes."""

TaskId = NewType("TaskId", bytes)
"""BLAKE2b-256 over the length-prefixed (domain, cid, tag), 32 bytes."""

NODE_ID_BYTES = 16
TASK_ID_BYTES = 32
MAX_CID_BYTES = 1280
"""Enough for the longest key of S3, 1,024 bytes, with its bucket."""
MAX_TAG_BYTES = 256

_TASK_DOMAIN = b"gossipcache/task/1"
_TASK_ID_CACHE_SIZE = 2048
"""Remembered ids of names, since each is often asked for several times."""


def derive_node_id(public_key: bytes) -> NodeId:
    """The id of the node with this public key (32 bytes)."""
    return NodeId(_blake2b(public_key, NODE_ID_BYTES))


def parse_node_id(text: str) -> NodeId | None:
    """Return the node id that `text` spells in hex, or None if it is not one."""
    is_id = re.fullmatch(f"[0-9a-fA-F]{{{2 * NODE_ID_BYTES}}}", text)
    return NodeId(bytes.fromhex(text)) if is_id else None


def matches_node(selector: str, node_id_hex: str, *aliases: str) -> bool:
    """Return whether `selector`, typed by a user, refers to the node with this id and aliases.

    A selector in the form of an id never matches an alias, because nodes choose their own names
    and could otherwise shadow another node's id.
    """
    node_id = parse_node_id(selector)
    return selector in aliases if node_id is None else node_id.hex() == node_id_hex


@lru_cache(_TASK_ID_CACHE_SIZE)
def derive_task_id(cid: str, tag: str) -> TaskId:
    """The id of the task with this `cid` and `tag`. Length prefixes keep (a, bc) and (ab, c) apart.
    Raises `UsageError` if the cid is empty or either is too long."""
    parts = (_TASK_DOMAIN, *encode_task_name(cid, tag))
    framed = b"".join(len(part).to_bytes(4, "big") + part for part in parts)
    return TaskId(_blake2b(framed, TASK_ID_BYTES))


def encode_task_name(cid: str, tag: str) -> tuple[bytes, bytes]:
    """A task's name as bytes. Raises `UsageError` if the cid is empty or either is too long."""
    name = (
        _encode_name_part(cid, "cid", MAX_CID_BYTES),
        _encode_name_part(tag, "tag", MAX_TAG_BYTES),
    )
    if not name[0]:
        raise UsageError("the cid is empty", "name the task with -i CID")
    return name


def _blake2b(data: bytes, size: int) -> bytes:
    from hashlib import blake2b  # a command, which needs no ids, starts without OpenSSL

    return blake2b(data, digest_size=size).digest()


def _encode_name_part(text: str, label: str, limit_bytes: int) -> bytes:
    if not isinstance(text, str):  # a caller of the library without type checks
        raise WrongType(
            f"the {label} is of type {type(text).__name__}", f"give the {label} as text"
        )
    try:
        encoded = text.encode()
    except UnicodeEncodeError as error:
        raise UsageError(f"the {label} is not valid Unicode text") from error
    if len(encoded) > limit_bytes:
        raise UsageError(f"the {label} is {len(encoded)} bytes long, the limit is {limit_bytes}")
    return encoded


DNS_PREFIX = "dns:"


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """A host and a port. The host is an IP address, or a name that a user gave. `dns:NAME` stands
    for all addresses that the name has at a time."""

    host: str
    port: int

    def __str__(self) -> str:
        is_v6 = ":" in self.host and not self.is_dns
        return f"[{self.host}]:{self.port}" if is_v6 else f"{self.host}:{self.port}"

    @property
    def is_dns(self) -> bool:
        """Whether it stands for several nodes."""
        return self.host.startswith(DNS_PREFIX)

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach it."""
        if not is_ip_address(self.host):
            return self.host == "localhost"
        return ipaddress.ip_address(self.host).is_loopback


def is_ip_address(host: str) -> bool:
    """Whether `host` is an IP address (without a zone), so that no resolver is asked for it."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return "%" not in host


def is_unicast(host: str) -> bool:
    """Whether `host` is the IP address of a single node."""
    if not is_ip_address(host):
        return False
    address = ipaddress.ip_address(host)
    return not (address.is_unspecified or address.is_multicast)


def parse_address(text: str) -> Address:
    """`HOST:PORT` or `[V6]:PORT` as an `Address`. Raises `UsageError`."""
    host, separator, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    if (
        not separator
        or not host
        or "/" in host
        or not port.isascii()
        or not port.isdigit()
        or int(port) > 65535
    ):
        raise UsageError(f"{text!r} is not an address", "write HOST:PORT, such as 127.0.0.1:7101")
    return Address(host, int(port))
