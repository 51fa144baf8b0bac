"""The private key of a home's node, and its credentials for a cluster."""

import os

from gossipcache.auth.credentials import Credentials, decode_credentials, encode_credentials
from gossipcache.home.directory import Home
from gossipcache.home.private_files import (
    KEY_SEED_BYTES,
    read_key_seed,
    read_secret_file,
    write_private_file,
)
from gossipcache.home.saved_addresses import forget_members, has_saved_members
from gossipcache.system.paths import is_present


def ensure_node_key_seed(home: Home) -> bytes:
    """Return the 32-byte seed of the node's private key, generating it on first use.

    Raises:
        NotPermitted: If other users can read the key, or `Home.prepare` refuses the home.
        IntegrityError: If the key file is corrupt.
    """
    if not is_present(home.key_path):
        home.prepare()  # A key of root would lock the home's owner out.
        write_private_file(home.key_path, os.urandom(KEY_SEED_BYTES).hex().encode() + b"\n")
    return read_key_seed(
        home.key_path, "restore it from a backup, or remove it to get a new node identity"
    )


def read_credentials(home: Home) -> Credentials | None:
    """Return the node's cluster credentials, or None if it has not joined a cluster."""
    if not is_present(home.credentials_path):
        return None
    return decode_credentials(read_secret_file(home.credentials_path), str(home.credentials_path))


def write_credentials(home: Home, credentials: Credentials) -> None:
    """Save `credentials` for the next start.

    When the node first joins a cluster, this also forgets any previously known loopback nodes.
    """
    is_new = not is_present(home.credentials_path)
    write_private_file(home.credentials_path, encode_credentials(credentials))
    if is_new:
        forget_members(home)


def is_member(home: Home) -> bool:
    """Return whether the node belongs to a cluster, including one on loopback."""
    return is_present(home.credentials_path) or has_saved_members(home)
