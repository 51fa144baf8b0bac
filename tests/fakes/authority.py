"""A test cluster that issues real certificates."""

from typing import Any

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import (
    FOUNDER_INVITE_ID,
    CertificateAuthority,
    NodeClaims,
    build_credentials,
    create_cluster,
    load_authority,
)
from gossipcache.model.config import ALL_ROLES, Role
from gossipcache.protocol.codec import decode
from gossipcache.protocol.policy import Policy, amend_policy, sign_policy
from gossipcache.protocol.signing import Identity, Signed


class FakeCluster:
    """A cluster that issues credentials to any node. Its keys are derived from `name`."""

    def __init__(self, name: str = "cluster") -> None:
        root, signing = (f"{name} {key}".encode().ljust(32, b".") for key in ("root", "signing"))
        self.root_seed = root
        self._first = create_cluster(root, signing, Identity(b"founder".ljust(32, b".")))

    @property
    def cluster_id(self) -> bytes:
        return self._first.cluster_id

    @property
    def authority(self) -> CertificateAuthority:
        authority = load_authority(self._first)
        assert authority is not None
        return authority

    def credentials(
        self, node: Identity, roles: frozenset[Role] = ALL_ROLES, **settings: Any
    ) -> Credentials:
        """Issue credentials whose policy is amended with `settings`."""
        authority = self.authority
        policy = decode(decode(self._first.policy, Signed).payload, Policy)
        issued = authority.issue_credentials(
            node.public_key,
            NodeClaims(node.node_id, roles, FOUNDER_INVITE_ID),
            decode(self._first.signing_keys, Signed),
            sign_policy(amend_policy(policy, **settings), authority.signing_key),
        )
        return build_credentials(authority.cluster, authority.root, issued)
