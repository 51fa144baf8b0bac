"""A node's cluster credentials, stored in `HOME/cluster.json`.

This module avoids third-party imports because the CLI uses it before a node is running.
"""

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
    """A node's certificates and, on a trusted member, the cluster's signing key."""

    cluster_id: bytes
    """The first 8 bytes of the SHA-256 of the root certificate."""
    root_key: bytes
    """The cluster's public root key."""
    root: str
    """The root certificate (PEM), which is the node's only trust anchor."""
    chain: str
    """The node's certificate and the signing certificate (PEM)."""
    admission: bytes
    """A compact equivalent of the node's certificate, for its member record."""
    signing_keys: bytes
    """The encoded list of valid signing keys, signed by the root key."""
    policy: bytes
    """The signed cluster policy at the time the node joined, in encoded form."""
    roles: tuple[str, ...]
    signing_seed: bytes = b""
    """The private signing key. Only trusted members have it."""
    signing_certificate: str = ""
    code: bytes = b""
    """An 8-byte hash of the invite token that the node last joined with. Empty for the founder."""
    is_volunteer: bool = False
    """Whether the node is a scheduler only while the cluster needs it to be."""
    is_standby: bool = False
    """Whether this volunteer currently acts as a peer."""

    @property
    def is_trusted(self) -> bool:
        """Whether the node may be a scheduler, administer the cluster and write every name."""
        return "scheduler" in self.roles


def encode_credentials(credentials: Credentials) -> bytes:
    """Serialize `credentials` as JSON."""
    fields: dict[str, Any] = {"version": _FORMAT_VERSION, **credentials._asdict()}
    for name in _HEX_FIELDS:
        fields[name] = fields[name].hex()
    return json.dumps(fields, indent=1).encode() + b"\n"


def decode_credentials(data: bytes, path: str) -> Credentials:
    """Parse a credentials file.

    Raises `UnsupportedVersion` or `UsageError`. Neither includes the contents, which are secret.
    """
    try:
        fields = json.loads(data)
        if fields.pop("version") > _FORMAT_VERSION:
            raise UnsupportedVersion(f"{path} was written by a newer version of gossipcache")
        for name in _HEX_FIELDS:
            fields[name] = bytes.fromhex(fields[name])
        return Credentials(**fields | {"roles": tuple(fields["roles"])})
    except ValueError, KeyError, TypeError, AttributeError:
        raise UsageError(
            f"{path} is corrupt",
            "delete it, then run 'gossipcache join TOKEN' with a new invite token",
        ) from None
