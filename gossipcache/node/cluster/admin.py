"""Administrative commands that run on a scheduler: invites, revocation and key rotation."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from gossipcache.auth.invites import (
    MAX_TOKEN_ADDRESSES,
    ROLE_AUTO_SCHEDULER,
    ROLE_PEER,
    ROLE_SCHEDULER,
    format_invite_token,
    sign_invite_claims,
)
from gossipcache.auth.trust import hash_root_certificate, rotate_signing_key
from gossipcache.errors import NotFound, NotPermitted, UsageError
from gossipcache.model.config import Role, WritePolicy
from gossipcache.model.ids import INVITE_ID_BYTES, Address, NodeId, is_invite_id, parse_node_id
from gossipcache.model.results import ClusterInfo, InviteInfo, KeyRotationProgress
from gossipcache.node.audit import log_event
from gossipcache.node.context import NodeContext
from gossipcache.protocol.signing import SEED_BYTES

_ROLE_FLAGS: dict[Role | None, int] = {
    "peer": ROLE_PEER,
    "scheduler": ROLE_PEER | ROLE_SCHEDULER,
    None: ROLE_PEER | ROLE_AUTO_SCHEDULER,
}


def describe_cluster(services: NodeContext) -> ClusterInfo:
    """Return the cluster settings and revocations as known to this node."""
    trust, credentials = services.policy.trust, services.policy.credentials
    policy = trust.policy
    is_scheduler = credentials is not None and "scheduler" in credentials.roles
    cluster_id = trust.cluster.cluster_id.hex()
    if policy is None:
        return ClusterInfo(cluster_id, 0, "anyone", "off", "open", False, (), (), ())
    lists = (policy.revoked_nodes, policy.closed_invites, policy.revoked_invites)
    revoked, closed, with_nodes = (tuple(item.hex() for item in items) for items in lists)
    return ClusterInfo(
        cluster_id, policy.number, policy.write, policy.encryption, policy.admission,
        is_scheduler, revoked, closed, with_nodes,
    )  # fmt: skip


async def change_policy(
    services: NodeContext,
    write: WritePolicy | None = None,
    encryption: Literal["on", "off"] | None = None,
    admission: Literal["open", "closed"] | None = None,
) -> ClusterInfo:
    """Change cluster-wide settings. None leaves a setting unchanged."""
    changes = {"write": write, "encryption": encryption, "admission": admission}
    await services.policy.amend_policy(**changes)
    changed = {key: value for key, value in changes.items() if value is not None}
    log_event(services, "cluster settings changed", **changed)
    return describe_cluster(services)


async def create_invite(
    services: NodeContext, role: Role | None, ttl_s: float | None, addresses: Sequence[Address] = ()
) -> InviteInfo:
    """Create an invite token.

    Args:
        services: The node, which must be a scheduler.
        role: The role of joining nodes. If None, they are volunteers (see `standby`).
        ttl_s: The token's lifetime, or None if it never expires.
        addresses: Where joining nodes should connect. Defaults to the current schedulers.

    Raises:
        NotPermitted: This node is not a scheduler.
        NotReady: This scheduler does not have the signing key yet.
        UsageError: There are too many addresses.
    """
    if len(addresses) > MAX_TOKEN_ADDRESSES:
        raise UsageError(
            f"too many addresses: an invite token holds at most {MAX_TOKEN_ADDRESSES}",
            "use a DNS name that resolves to all of them",
        )
    authority = services.policy.authority
    invite_id = services.env.entropy(INVITE_ID_BYTES)
    expires_at = None if ttl_s is None else services.env.wall_time() + ttl_s
    token = sign_invite_claims(authority.signing_key, invite_id, _ROLE_FLAGS[role], expires_at)
    code = format_invite_token(
        hash_root_certificate(authority.root), token, addresses or seed_addresses(services)
    )
    expiry = None if expires_at is None else int(expires_at)
    log_event(services, "invite created", invite=invite_id, role=role or "auto")
    return InviteInfo(code, invite_id.hex(), role or "auto", expiry)


def seed_addresses(services: NodeContext) -> list[Address]:
    """Return the addresses that new nodes can use to join the cluster.

    This node's address comes first, followed by those of the other live schedulers.
    """
    membership = services.membership
    others = [membership.get_member(node) for node in services.other_alive_members()]
    schedulers = [member.node_id for member in others if member and member.is_scheduler]
    addresses = [membership.resolve(node) for node in (services.node_id, *schedulers)]
    return [address for address in addresses if address is not None][:MAX_TOKEN_ADDRESSES]


async def rotate_key_with_recovery_file(
    services: NodeContext, root_seed: bytes, without: Sequence[str]
) -> KeyRotationProgress:
    """Rotate the signing key using the root key from the recovery file.

    `without` lists the names or IDs of nodes to revoke. See `PolicyService.rotate_signing_key`.
    """
    current_keys = services.policy.trust.keys
    if current_keys is None:
        raise NotPermitted("this node is not in a cluster", "run 'gossipcache cluster init'")
    revoked = [resolve_node_id(services, name) for name in without]
    seed = services.env.entropy(SEED_BYTES)
    new_key = await services.env.workers.run(
        lambda: rotate_signing_key(root_seed, seed, current_keys)
    )
    renewed = await services.policy.rotate_signing_key(new_key, revoked)
    log_event(services, "signing key rotated", without=",".join(without))
    return KeyRotationProgress(*renewed)


def resolve_node_id(services: NodeContext, name: str) -> NodeId:
    """Return the ID of the node with the given name or ID.

    Members are reaped after a day offline, and can then only be referred to by ID.

    Raises:
        NotFound: No member has this name, or several do.
    """
    if (node_id := parse_node_id(name)) is not None:
        return node_id
    nodes = [member.node_id for member in services.membership.members() if member.name == name]
    if len(nodes) != 1:
        reason = "more than one member is named" if nodes else "no member or invite matches"
        raise NotFound(
            f"{reason} {name!r}",
            "pass a node ID instead; 'gossipcache members' lists nodes seen in the last day",
        )
    return nodes[0]


def _check_revocable(services: NodeContext, node: NodeId, name: str) -> None:
    """Raise `NotPermitted` if `node` is a scheduler."""
    known = services.policy.trust.cached_claims(node)
    if known is not None and "scheduler" in known.roles:
        raise NotPermitted(
            f"cannot revoke {name}: it is a scheduler, so it holds the signing key"
            " and could readmit itself",
            f"run 'gossipcache cluster recover FILE --without {name}' with the recovery file",
        )


async def revoke_invite_or_node(
    services: NodeContext, name: str, *, with_nodes: bool = False
) -> ClusterInfo:
    """Revoke the invite with ID `name`, or the node with that name or ID.

    With `with_nodes`, revoking an invite also revokes every node that joined with it. Any
    well-formed ID is accepted, because invites are not recorded and offline members are reaped.

    Raises:
        NotFound: `name` is neither an ID nor the name of exactly one member.
        NotPermitted: A scheduler would be revoked.
    """
    policy_service, members = services.policy, services.membership.members()
    if is_invite_id(name):
        field = "revoked_invites" if with_nodes else "closed_invites"
        # A node could be named like an invite ID to evade revocation, so revoke both.
        named = [member for member in members if member.name == name]
        invited = [member for member in members if with_nodes and member.invite.hex() == name]
        for member in (*named, *invited):
            _check_revocable(services, member.node_id, member.name)
        nodes = [member.node_id for member in named]
        await policy_service.amend_policy(**{field: [bytes.fromhex(name)]}, revoked_nodes=nodes)
        log_event(services, "invite revoked", invite=name, with_nodes=with_nodes)
    else:
        node = resolve_node_id(services, name)
        _check_revocable(services, node, name)
        await policy_service.amend_policy(revoked_nodes=[node])
        log_event(services, "node revoked", revoked=node, name=name)
    return describe_cluster(services)
