"""Administrative commands that run on a trusted member: settings, invites and revocation."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from gossipcache.auth.invites import (
    INVITE_NONCE_BYTES,
    MAX_TOKEN_ADDRESSES,
    InviteClaims,
    InviteRole,
    InviteToken,
    create_invite_id,
    format_invite_token,
    hash_signing_key,
    sign_invite_claims,
)
from gossipcache.auth.trust import hash_root_certificate
from gossipcache.dht.membership.service import MembershipService
from gossipcache.errors import NotFound, NotPermitted, UsageError
from gossipcache.model.hints import format_command
from gossipcache.model.ids import Address, NodeId, is_invite_id
from gossipcache.model.prefixes import check_prefix
from gossipcache.model.results import ClusterInfo, GrantInfo, InviteInfo, NamedNode
from gossipcache.node.audit import AuditLog
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.node.members import Members
from gossipcache.protocol.policy import MAX_PREFIX_BYTES, WriteGrant
from gossipcache.system.env import Env


@dataclass
class ClusterAdmin:
    """Reads and changes the cluster policy. Only a trusted member can change it."""

    env: Env
    policy: PolicyService
    membership: MembershipService
    members: Members
    audit: AuditLog

    def describe_policy(self) -> ClusterInfo:
        """Return the cluster policy as known to this node."""
        trust = self.policy.trust
        policy, cluster_id = trust.policy, trust.cluster.cluster_id.hex()
        if policy is None:
            return ClusterInfo(cluster_id)
        revoked = self.membership.revoked
        return ClusterInfo(
            cluster_id=cluster_id,
            number=policy.number,
            encryption=policy.encryption,
            admission=policy.admission,
            forget_after_s=policy.forget_after_s or None,
            is_trusted=trust.is_trusted(self.members.node_id),
            grants=tuple(GrantInfo(grant.invite.hex(), grant.prefix) for grant in policy.grants),
            revoked_nodes=tuple(node.hex() for node in policy.revoked_nodes),
            closed_invites=tuple(invite.hex() for invite in policy.closed_invites),
            revoked_invites=tuple(invite.hex() for invite in policy.revoked_invites),
            revoked_members=tuple(
                NamedNode(node.hex(), item.name) for node, item in revoked.items()
            ),
        )

    async def change_policy(
        self,
        encryption: Literal["on", "off"] | None = None,
        admission: Literal["open", "closed"] | None = None,
        forget_after_s: float | None = None,
    ) -> ClusterInfo:
        """Change cluster-wide settings.

        None leaves a setting unchanged, and 0 turns a timeout off.
        """
        seconds = None if forget_after_s is None else math.ceil(forget_after_s)
        changes = {"encryption": encryption, "admission": admission, "forget_after_s": seconds}
        await self.policy.amend_policy(**changes)
        changed = {key: value for key, value in changes.items() if value is not None}
        self.audit.log_event("cluster settings changed", **changed)
        return self.describe_policy()

    async def create_invite(
        self,
        role: InviteRole,
        ttl_s: float | None,
        addresses: Sequence[Address] = (),
        *,
        max_uses: int | None = None,
        prefixes: Sequence[str] = (),
    ) -> InviteInfo:
        """Create an invite token.

        Args:
            role: What the joining nodes become.
            ttl_s: The token's lifetime, or None if it never expires.
            addresses: Where joining nodes should connect. Defaults to the current schedulers.
            max_uses: How many nodes may join, up to `MAX_INVITE_USES`, or None for any number.
            prefixes: The prefixes that peers may write. Without any, they are read-only.

        Raises:
            NotPermitted: This node is not trusted.
            UsageError: An argument is invalid, or the policy has too many grants.
        """
        if len(addresses) > MAX_TOKEN_ADDRESSES:
            raise UsageError(
                f"too many addresses: an invite token holds at most {MAX_TOKEN_ADDRESSES}",
                "use a DNS name that resolves to all of them",
            )
        _check_prefixes(role, prefixes)
        authority = self.policy.authority
        nonce = self.env.entropy(INVITE_NONCE_BYTES)
        claims = InviteClaims(
            invite=create_invite_id(
                authority.signing_key, nonce, is_trusted=role != InviteRole.PEER
            ),
            role=role,
            expires_at=None if ttl_s is None else self.env.wall_time() + ttl_s,
            max_uses=max_uses,
        )
        code = format_invite_token(
            InviteToken(
                hash_root_certificate(authority.root),
                hash_signing_key(authority.signing_key.public_key),
                sign_invite_claims(authority.signing_key, claims),
                tuple(addresses or self.members.list_seed_addresses()),
            )
        )
        if prefixes:
            grants = [WriteGrant(claims.invite, prefix) for prefix in prefixes]
            await self.policy.amend_policy(grants=grants)
        limits = {"uses": max_uses, "write": ",".join(prefixes)}
        fields = {key: value for key, value in limits.items() if value}
        role_name = role.name.lower()
        self.audit.log_event("invite created", invite=claims.invite, role=role_name, **fields)
        expiry = None if claims.expires_at is None else int(claims.expires_at)
        return InviteInfo(code, claims.invite.hex(), role_name, expiry)

    async def revoke(self, name: str, *, with_nodes: bool = False) -> ClusterInfo:
        """Revoke the invite with ID `name`, or the node with that name or ID.

        With `with_nodes`, revoking an invite also revokes every node that joined with it.

        Raises:
            NotFound: `name` is neither a known ID nor the name of exactly one member.
            NotPermitted: A trusted member would be revoked.
        """
        _ = self.policy.authority  # Report this error first.
        if is_invite_id(name):
            await self._revoke_invite(name, with_nodes=with_nodes)
        else:
            node = self.members.resolve_node_id(name)
            self._check_node_revocable(node, name)
            await self.policy.amend_policy(revoked_nodes=[node])
            self.audit.log_event("node revoked", revoked=node, name=name)
        return self.describe_policy()

    async def _revoke_invite(self, name: str, *, with_nodes: bool) -> None:
        invite, members = bytes.fromhex(name), self.membership.members()
        # A node could be named like an invite ID to evade revocation, so revoke both.
        named = [member for member in members if member.name == name]
        if not named:
            self._check_invite_revocable(invite, with_nodes=with_nodes)
        invited = [member for member in members if with_nodes and member.invite.hex() == name]
        for member in (*named, *invited):
            self._check_node_revocable(member.node_id, member.name)
        nodes = [member.node_id for member in named]
        field = "revoked_invites" if with_nodes else "closed_invites"
        await self.policy.amend_policy(**{field: [invite]}, revoked_nodes=nodes)
        self.audit.log_event("invite revoked", invite=name, with_nodes=with_nodes)

    def _check_node_revocable(self, node: NodeId, name: str) -> None:
        """Raise an error unless `node` is known not to be trusted."""
        trust = self.policy.trust
        command = format_command("cluster recover FILE", options=("--without", name))
        recover = f"run {command} with the recovery file"
        if trust.is_trusted(node):
            raise NotPermitted(
                f"cannot revoke {name}: it is trusted, so it holds the signing key"
                " and could readmit itself",
                recover,
            )
        if not trust.is_distrusted(node):
            raise NotFound(
                f"cannot revoke {name}: no known member has this ID,"
                " so it may hold the signing key",
                f"check the ID, or {recover}",
            )

    def _check_invite_revocable(self, invite: bytes, *, with_nodes: bool) -> None:
        """Raise an error if `invite` is unknown, or if trusted nodes would be revoked with it."""
        name, key = invite.hex(), self.policy.authority.signing_key
        nonce = invite[:INVITE_NONCE_BYTES]
        recover = "run 'gossipcache cluster recover FILE' with the recovery file"
        if invite == create_invite_id(key, nonce, is_trusted=True):
            if with_nodes:
                raise NotPermitted(
                    f"cannot revoke the nodes of invite {name}: they are trusted, so they hold the"
                    " signing key and could readmit themselves",
                    f"omit --with-nodes to close only the invite, or {recover}",
                )
            return
        if invite == create_invite_id(key, nonce, is_trusted=False):
            return
        # An invite from before a recovery is known only through its members and grants.
        grants = self.describe_policy().grants
        is_granted = any(grant.invite == name for grant in grants)
        is_used = any(member.invite == invite for member in self.membership.members())
        if not (is_granted or is_used):
            raise NotFound(
                f"cannot revoke {name}: this cluster has no invite with this ID",
                f'compare it with the ID that "gossipcache cluster invite" printed, or {recover}',
            )


def _check_prefixes(role: InviteRole, prefixes: Sequence[str]) -> None:
    if prefixes and role != InviteRole.PEER:
        raise UsageError(
            "cannot confine this invite: trusted members may write every name",
            "omit --role",
        )
    for prefix in prefixes:
        if not (prefix.isprintable() and 0 < len(prefix.encode()) <= MAX_PREFIX_BYTES):
            raise UsageError(
                f"invalid prefix {prefix!r}: expected 1 to {MAX_PREFIX_BYTES} printable bytes"
            )
        check_prefix(prefix, f"prefix {prefix!r}")
