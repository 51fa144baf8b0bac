"""Check content against the digest that a manifest has for a file."""

import hashlib

from blake3 import blake3


def has_digest(data: bytes, digest: str) -> bool:
    """Return whether `data` has `digest`, which is `sha256:HEX` or `blake3:HEX`."""
    scheme, _, expected = digest.partition(":")
    hasher = hashlib.sha256(data) if scheme == "sha256" else blake3(data)
    return hasher.hexdigest() == expected
