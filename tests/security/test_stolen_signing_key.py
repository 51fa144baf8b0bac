"""Certificates forged with a stolen signing key grant nothing once the key is replaced."""

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import FOUNDER_INVITE_ID, CertificateAuthority, rotate_signing_key
from gossipcache.errors import NotPermitted
from gossipcache.protocol.policy import create_initial_policy, sign_policy
from gossipcache.protocol.signing import Identity
from tests.fakes.authority import FakeCluster
from tests.net.harness import make_node, make_tls, run_nodes
from tests.net.memory import stream_pair

CLUSTER = FakeCluster()
HONEST, VICTIM, THIEF = (Identity(bytes([number]) * 32) for number in (1, 2, 3))


def forge_credentials(subject: Identity, key: Identity) -> Credentials:
    """Return credentials whose certificate names `subject` but certifies `key`."""
    genuine = CLUSTER.credentials(subject)
    leaf = x509.load_pem_x509_certificate(genuine.chain.encode())
    forged = x509.CertificateBuilder(
        leaf.issuer,
        leaf.subject,
        Ed25519PrivateKey.from_private_bytes(key.seed).public_key(),
        leaf.serial_number,
        leaf.not_valid_before_utc,
        leaf.not_valid_after_utc,
    ).sign(Ed25519PrivateKey.from_private_bytes(genuine.signing_seed), None)
    chain = forged.public_bytes(Encoding.PEM).decode() + genuine.signing_certificate
    return genuine._replace(chain=chain)


@pytest.mark.parametrize("thief_is_client", [True, False])
async def test_tls_refuses_certificate_when_it_names_another_key(thief_is_client: bool) -> None:
    honest = make_tls(HONEST, CLUSTER.credentials(HONEST))
    thief = make_tls(THIEF, forge_credentials(subject=VICTIM, key=THIEF))
    near, far = stream_pair()
    async with trio.open_nursery() as nursery:
        if thief_is_client:
            nursery.start_soon(thief.connect, far, "control")
            handshake = honest.accept(near)
        else:
            nursery.start_soon(thief.accept, far)
            handshake = honest.connect(near, "control")
        with pytest.raises(NotPermitted):
            await handshake


async def test_pool_closes_connection_when_its_role_came_from_retired_key() -> None:
    # The thief certified one of its peers as a scheduler; the recovery renews it as a peer.
    honest, thief = make_node(1, cluster=CLUSTER), make_node(3, cluster=CLUSTER)
    trust = honest.trust
    assert trust.keys is not None
    new = rotate_signing_key(CLUSTER.root_seed, b"n" * 32, trust.keys)
    authority = CertificateAuthority(
        trust.cluster, CLUSTER.authority.root, Identity(new.seed), new.certificate
    )
    _, admission = authority.admit(THIEF.public_key, ["peer"], FOUNDER_INVITE_ID)

    async with run_nodes(honest, thief):
        await thief.echo(honest)
        trust.apply_update(
            new.final_keys,
            sign_policy(create_initial_policy(CLUSTER.cluster_id), authority.signing_key),
        )
        trust.verify_claims(THIEF.node_id, admission)
        honest.pool.close_unauthorized()
        assert honest.metrics.value("connections_dropped", reason="revoked") == 1
