"""Administrative commands that run on a trusted member: settings, invites and revocation."""

from __future__ import annotations

import math
from collections.abc import Sequence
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
from gossipcache.errors import NotFound, NotPermitted, UsageError
from gossipcache.model.ids import Address, NodeId, is_invite_id, parse_node_id
from gossipcache.model.results import ClusterInfo, GrantInfo, InviteInfo, NamedNode
from gossipcache.node.context import NodeContext
from gossipcache.protocol.policy import MAX_PREFIX_BYTES, WriteGrant


def describe_cluster(services: NodeContext) -> ClusterInfo:
    """Return the cluster policy as known to this node."""
    trust, cluster_id = services.policy.trust, services.cluster.cluster_id.hex()
    if (policy := trust.policy) is None:
        return ClusterInfo(cluster_id)
    revoked = services.membership.revoked
    return ClusterInfo(
        cluster_id=cluster_id,
        number=policy.number,
        encryption=policy.encryption,
        admission=policy.admission,
        forget_after_s=policy.forget_after_s or None,
        is_trusted=trust.is_trusted(services.node_id),
        grants=tuple(GrantInfo(grant.invite.hex(), grant.prefix) for grant in policy.grants),
        revoked_nodes=tuple(node.hex() for node in policy.revoked_nodes),
        closed_invites=tuple(invite.hex() for invite in policy.closed_invites),
        revoked_invites=tuple(invite.hex() for invite in policy.revoked_invites),
        revoked_members=tuple(NamedNode(node.hex(), item.name) for node, item in revoked.items()),
    )


async def change_policy(
    services: NodeContext,
    encryption: Literal["on", "off"] | None = None,
    admission: Literal["open", "closed"] | None = None,
    forget_after_s: float | None = None,
) -> ClusterInfo:
    """Change cluster-wide settings. None leaves a setting unchanged, and 0 turns a timeout off."""
    seconds = None if forget_after_s is None else math.ceil(forget_after_s)
    changes = {"encryption": encryption, "admission": admission, "forget_after_s": seconds}
    await services.policy.amend_policy(**changes)
    changed = {key: value for key, value in changes.items() if value is not None}
    services.audit.log_event("cluster settings changed", **changed)
    return describe_cluster(services)


async def create_invite(
    services: NodeContext,
    role: InviteRole,
    ttl_s: float | None,
    addresses: Sequence[Address] = (),
    *,
    max_uses: int | None = None,
    prefixes: Sequence[str] = (),
) -> InviteInfo:
    """Create an invite token.

    Args:
        services: The node, which must be trusted.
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
    authority = services.policy.authority
    nonce = services.env.entropy(INVITE_NONCE_BYTES)
    claims = InviteClaims(
        invite=create_invite_id(authority.signing_key, nonce, is_trusted=role != InviteRole.PEER),
        role=role,
        expires_at=None if ttl_s is None else services.env.wall_time() + ttl_s,
        max_uses=max_uses,
    )
    code = format_invite_token(
        InviteToken(
            hash_root_certificate(authority.root),
            hash_signing_key(authority.signing_key.public_key),
            sign_invite_claims(authority.signing_key, claims),
            tuple(addresses or seed_addresses(services)),
        )
    )
    if prefixes:
        grants = [WriteGrant(claims.invite, prefix) for prefix in prefixes]
        await services.policy.amend_policy(grants=grants)
    limits = {"uses": max_uses, "write": ",".join(prefixes)}
    fields = {key: value for key, value in limits.items() if value}
    role_name = role.name.lower()
    services.audit.log_event("invite created", invite=claims.invite, role=role_name, **fields)
    expiry = None if claims.expires_at is None else int(claims.expires_at)
    return InviteInfo(code, claims.invite.hex(), role_name, expiry)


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


def seed_addresses(services: NodeContext) -> list[Address]:
    """Return the addresses that new nodes can use to join the cluster.

    This node's address comes first, followed by those of the other live schedulers, and then by
    this node's alternate addresses. A peer omits its own.
    """
    membership = services.membership
    others = [membership.get_member(node) for node in services.members.list_other_alive()]
    schedulers = [member.node_id for member in others if member and member.is_scheduler]
    addresses = [address for node in schedulers if (address := membership.resolve(node))]
    if not services.policy.trust.is_trusted(services.node_id):
        return addresses[:MAX_TOKEN_ADDRESSES]
    primary, *alternates = membership.me.addresses
    return [primary, *addresses[: MAX_TOKEN_ADDRESSES - 1], *alternates]


def resolve_node_id(services: NodeContext, name: str) -> NodeId:
    """Return the ID of the node with the given name or ID.

    Members are reaped after a day offline, and can then only be referred to by ID.

    Raises:
        NotFound: No member has this name, or several do.
    """
    if (node_id := parse_node_id(name)) is not None:
        return node_id
    members, revoked = services.membership.members(), services.membership.revoked.values()
    nodes = [member.node_id for member in members if member.name == name]
    nodes = nodes or [member.node_id for member in revoked if member.name == name]
    if len(nodes) != 1:
        reason = "more than one member is named" if nodes else "no member or invite matches"
        raise NotFound(
            f"{reason} {name!r}",
            "pass a node ID instead; 'gossipcache members' lists nodes seen in the last day",
        )
    return nodes[0]


def _check_node_revocable(services: NodeContext, node: NodeId, name: str) -> None:
    """Raise an error unless `node` is known not to be trusted."""
    trust = services.policy.trust
    recover = f"run 'gossipcache cluster recover FILE --without {name}' with the recovery file"
    if trust.is_trusted(node):
        raise NotPermitted(
            f"cannot revoke {name}: it is trusted, so it holds the signing key"
            " and could readmit itself",
            recover,
        )
    if not trust.is_distrusted(node):
        raise NotFound(
            f"cannot revoke {name}: no known member has this ID, so it may hold the signing key",
            f"check the ID, or {recover}",
        )


def _check_invite_revocable(services: NodeContext, invite: bytes, *, with_nodes: bool) -> None:
    """Raise an error if `invite` is unknown, or if trusted nodes would be revoked with it."""
    name, key = invite.hex(), services.policy.authority.signing_key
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
    grants = describe_cluster(services).grants
    is_granted = any(grant.invite == name for grant in grants)
    is_used = any(member.invite == invite for member in services.membership.members())
    if not (is_granted or is_used):
        raise NotFound(
            f"cannot revoke {name}: this cluster has no invite with this ID",
            f"compare it with the ID that 'gossipcache cluster invite' printed, or {recover}",
        )


async def revoke_invite_or_node(
    services: NodeContext, name: str, *, with_nodes: bool = False
) -> ClusterInfo:
    """Revoke the invite with ID `name`, or the node with that name or ID.

    With `with_nodes`, revoking an invite also revokes every node that joined with it.

    Raises:
        NotFound: `name` is neither a known ID nor the name of exactly one member.
        NotPermitted: A trusted member would be revoked.
    """
    policy_service, members = services.policy, services.membership.members()
    _ = policy_service.authority  # Report this error first.
    if is_invite_id(name):
        field = "revoked_invites" if with_nodes else "closed_invites"
        # A node could be named like an invite ID to evade revocation, so revoke both.
        named = [member for member in members if member.name == name]
        if not named:
            _check_invite_revocable(services, bytes.fromhex(name), with_nodes=with_nodes)
        invited = [member for member in members if with_nodes and member.invite.hex() == name]
        for member in (*named, *invited):
            _check_node_revocable(services, member.node_id, member.name)
        nodes = [member.node_id for member in named]
        await policy_service.amend_policy(**{field: [bytes.fromhex(name)]}, revoked_nodes=nodes)
        services.audit.log_event("invite revoked", invite=name, with_nodes=with_nodes)
    else:
        node = resolve_node_id(services, name)
        _check_node_revocable(services, node, name)
        await policy_service.amend_policy(revoked_nodes=[node])
        services.audit.log_event("node revoked", revoked=node, name=name)
    return describe_cluster(services)
