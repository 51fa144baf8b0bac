"""What a node has to take part in its cluster. It is kept in `HOME/cluster.json`.

Standard library only, since the command line uses it before any node runs.
"""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from gossipcache.errors import UnsupportedVersion, UsageError

CREDENTIALS_FILE_NAME = "cluster.json"
_FORMAT_VERSION = 1
_HEX_FIELDS = (
    "cluster_id",
    "root_key",
    "admission",
    "signing_keys",
    "policy",
    "signing_seed",
    "code",
)


class Credentials(NamedTuple):
    """The certificates of a node, and for a scheduler the cluster's signing key."""

    cluster_id: bytes
    """The first 8 bytes of the SHA-256 of the root certificate."""
    root_key: bytes
    """The public half of the root key."""
    root: str
    """The root certificate (PEM): the only one that the node trusts by itself."""
    chain: str
    """The node's certificate and the signing certificate (PEM)."""
    admission: bytes
    """The same as the node's certificate, in short, for the member list."""
    signing_keys: bytes
    """Which signing keys count: an encoded statement of the root key."""
    policy: bytes
    """The policy at the time of joining: an encoded statement of the signing key."""
    roles: tuple[str, ...]
    signing_seed: bytes = b""
    """The secret half of the signing key. Only schedulers have it."""
    signing_certificate: str = ""
    code: bytes = b""
    """Names the code by which the node came last (8 bytes of its hash). Empty for the founder."""


def encode_credentials(credentials: Credentials) -> bytes:
    """The text of the file."""
    fields: dict[str, Any] = {"version": _FORMAT_VERSION, **credentials._asdict()}
    for name in _HEX_FIELDS:
        fields[name] = fields[name].hex()
    return json.dumps(fields, indent=1).encode() + b"\n"


def decode_credentials(data: bytes, path: str) -> Credentials:
    """The credentials in `data`. Raises `UnsupportedVersion` or `UsageError`; shows no secret."""
    try:
        fields = json.loads(data)
        if fields.pop("version") > _FORMAT_VERSION:
            raise UnsupportedVersion(f"{path} is from a newer version of gossipcache")
        for name in _HEX_FIELDS:
            fields[name] = bytes.fromhex(fields[name])
        return Credentials(**fields | {"roles": tuple(fields["roles"])})
    except (ValueError, KeyError, TypeError, AttributeError):
        raise UsageError(
            f"{path} is damaged", "remove it, and run `gossipcache join CODE` with a new code"
        ) from None
