"""The sender's temporary cluster.

The sender is its only scheduler, since its death ends the command anyway. Hosts are read-only
members, so none can change what another receives.
"""

import os
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import PurePath

from gossipcache.auth import trust
from gossipcache.auth.credentials import Credentials, encode_credentials
from gossipcache.client.commands.export.fetching import get_scratch_directory
from gossipcache.errors import explain_process_limits
from gossipcache.model.ids import INVITE_ID_BYTES, derive_node_id
from gossipcache.node.node import Node
from gossipcache.protocol.signing import Identity
from gossipcache.requests import ImportRequest
from gossipcache.sending.external_file import ExternalFile
from gossipcache.sending.sender.parts import PublishedBlob
from gossipcache.sending.temporary_node import SENDER_NAME, run_temporary_node
from gossipcache.ssh.messages.send import FeedOptions, Join


class TemporaryCluster:
    """Publishes the parts, and admits the hosts that download or serve them."""

    def __init__(self, node: Node, credentials: Credentials) -> None:
        self._node = node
        self._credentials = credentials
        # A host's partial store has the names of earlier runs, which ours must not collide with.
        self._tag = os.urandom(8).hex()
        self._blobs: dict[str, PublishedBlob] = {}

    async def publish(self, content: ExternalFile) -> PublishedBlob:
        """Hash `content`, and publish it under the id of its blob. Raises `OSError`.

        Equal content thus gets one name. The store would copy a linked blob that got a second.
        """
        request = ImportRequest(None, "part", self._tag, link=True)
        importer = self._node.services.importer
        ingested = await importer.import_under_blob_id(request, content, content.list_segments())
        digest = bytes.fromhex(ingested.digest.removeprefix("blake3:"))
        name = ingested.info.blob_id.hex()
        new = PublishedBlob(name, digest, ingested.tree.digests, content)
        blob = self._blobs.setdefault(name, new)
        blob.content = content
        return blob

    def count_sent_bytes(self) -> int:
        return self._node.metrics.value("piece_sent_bytes")

    def count_wire_bytes(self) -> int:
        return self._node.metrics.value("wire_sent_bytes")

    def admit(self, public_key: bytes) -> Join:
        """Return the message that lets the holder of `public_key` join and download."""
        authority, policy = (
            trust.load_authority(self._credentials),
            self._node.services.policy.trust,
        )
        assert authority is not None
        assert policy.signed_keys is not None
        assert policy.signed_policy is not None
        # The policy grants no prefix to an invite that it has never heard of.
        invite_id = os.urandom(INVITE_ID_BYTES)
        claims = trust.NodeClaims(derive_node_id(public_key), frozenset(("peer",)), invite_id)
        issued = authority.issue_credentials(
            public_key, claims, policy.signed_keys, policy.signed_policy
        )
        credentials = trust.build_credentials(authority.cluster, self._credentials.root, issued)
        seeds = tuple(map(str, self._node.services.membership.me.addresses))
        config = self._node.config.transfer
        return Join(
            encode_credentials(credentials),
            seeds,
            self._tag,
            compression=config.compression,
            max_connections=config.max_connections,
        )


@asynccontextmanager
async def run_temporary_cluster(port: int, options: FeedOptions) -> AsyncIterator[TemporaryCluster]:
    """Create a cluster whose first node listens on `port`, and remove every trace afterwards."""
    identity = Identity(os.urandom(32))
    credentials = trust.create_cluster(os.urandom(32), os.urandom(32), identity)
    with _create_scratch_home() as home:
        async with run_temporary_node(
            home,
            SENDER_NAME,
            identity,
            credentials,
            port=port,
            upload_rate=options.upload_rate,
            compression=options.compression,
            max_connections=options.max_connections,
        ) as node:
            yield TemporaryCluster(node, credentials)


@contextmanager
def _create_scratch_home() -> Iterator[PurePath]:
    """Provide a directory that a child removes when its pipe closes, even after a SIGKILL."""
    parent = get_scratch_directory()
    # If the child cannot start, we remove the directory ourselves.
    with tempfile.TemporaryDirectory(
        prefix="gossipcache-send-", dir=parent, ignore_cleanup_errors=True
    ) as path:
        command = ["sh", "-c", 'read _; rm -rf -- "$0"', path]
        with explain_process_limits():
            remover = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
        with remover:
            yield PurePath(path)
