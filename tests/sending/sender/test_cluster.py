"""Tests for the rights that the sender gives to its hosts."""

from gossipcache.auth.credentials import decode_credentials
from gossipcache.model.ids import derive_node_id
from gossipcache.protocol.signing import Identity
from gossipcache.sending.sender.cluster import run_temporary_cluster
from gossipcache.ssh.messages.send import FeedOptions


async def test_admitted_host_may_only_read() -> None:
    public_key = Identity(bytes(32)).public_key
    host = derive_node_id(public_key)
    options = FeedOptions(1, None, True, False, is_encrypted=True, is_relayed=False)
    async with run_temporary_cluster(0, options) as cluster:
        credentials = decode_credentials(cluster.admit(public_key).credentials, "credentials")
        trust = cluster._node.services.policy.trust
        claims = trust.verify_claims(host, credentials.admission)

        assert trust.authorize(claims) == {"peer"}
        assert not trust.is_trusted(host)
        assert not trust.may_write(host, "part", publisher=None)
