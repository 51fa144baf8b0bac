"""What a user of a scheduler decides for the whole cluster: invites and revocations."""

from __future__ import annotations

import re
from collections.abc import Sequence

from gossipcache.auth.invites import (
    MAX_ADDRESSES,
    ROLE_AUTO_SCHEDULER,
    ROLE_PEER,
    ROLE_SCHEDULER,
    format_invite_token,
    sign_invite_claims,
)
from gossipcache.auth.trust import hash_root_certificate, rotate_signing_key
from gossipcache.errors import NotPermitted, TaskNotFound, UsageError
from gossipcache.model.config import Role
from gossipcache.model.ids import Address, NodeId, parse_node_id
from gossipcache.model.results import ClusterInfo, InviteInfo, KeyRotationProgress
from gossipcache.node.audit import log_event
from gossipcache.node.context import NodeContext
from gossipcache.protocol.policy import INVITE_ID_BYTES
from gossipcache.protocol.signing import SEED_BYTES

_ROLE_FLAGS: dict[Role | None, int] = {
    "peer": ROLE_PEER, "scheduler": ROLE_PEER | ROLE_SCHEDULER, None: ROLE_PEER | ROLE_AUTO_SCHEDULER,
}  # fmt: skip


def describe_cluster(services: NodeContext) -> ClusterInfo:
    """The settings and revocations, as far as this node knows them."""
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


async def create_invite(
    services: NodeContext, role: Role | None, ttl_s: float | None, addresses: Sequence[Address] = ()
) -> InviteInfo:
    """Makes a code. `role` None: the first five nodes become schedulers, later ones peers.
    `ttl_s` None: the code has no end. `addresses`: where newcomers ask, if not at the schedulers of
    today. Raises `NotPermitted`, `NotReady`, and `UsageError` for too many addresses."""
    if len(addresses) > MAX_ADDRESSES:
        raise UsageError(
            f"a code has room for {MAX_ADDRESSES} addresses", "give a name that stands for all"
        )
    authority = services.policy.authority
    invite_id = services.env.entropy(INVITE_ID_BYTES)
    expires_at = None if ttl_s is None else services.env.wall_time() + ttl_s
    token = sign_invite_claims(authority.signing_key, invite_id, _ROLE_FLAGS[role], expires_at)
    code = format_invite_token(
        hash_root_certificate(authority.root), token, addresses or seed_addresses(services)
    )
    expiry = None if expires_at is None else int(expires_at)
    log_event(services, "invite", invite=invite_id, role=role or "auto")
    return InviteInfo(code, invite_id.hex(), role or "auto", expiry)


def seed_addresses(services: NodeContext) -> list[Address]:
    """This node's address and those of some other live schedulers, which newcomers can ask."""
    membership = services.membership
    others = [membership.get_member(node) for node in services.other_alive_members()]
    schedulers = [member.node_id for member in others if member and member.is_scheduler]
    addresses = [membership.resolve(node) for node in (services.node_id, *schedulers)]
    return [address for address in addresses if address is not None][:MAX_ADDRESSES]


async def recover_cluster(
    services: NodeContext, root_seed: bytes, without: Sequence[str]
) -> KeyRotationProgress:
    """Replaces the signing key by the root key of the recovery file, and puts out the nodes
    `without` (ids or names). See `PolicyService.rotate_signing_key`."""
    current_keys = services.policy.trust.keys
    if current_keys is None:
        raise NotPermitted("this node belongs to no cluster", "run `gossipcache cluster init`")
    revoked = [_resolve_node(services, name) for name in without]
    seed = services.env.entropy(SEED_BYTES)
    new_key = await services.env.workers.run(
        lambda: rotate_signing_key(root_seed, seed, current_keys)
    )
    renewed = await services.policy.rotate_signing_key(new_key, revoked)
    log_event(services, "replace the signing key", without=",".join(without))
    return KeyRotationProgress(*renewed)


def _resolve_node(services: NodeContext, name: str) -> NodeId:
    """The node with this name or id. Members that have been away for a day are not listed, and can
    be named by their id. Raises `TaskNotFound`."""
    if (node_id := parse_node_id(name)) is not None:
        return node_id
    nodes = [member.node_id for member in services.membership.members() if member.name == name]
    if len(nodes) != 1:
        reason = "several members have this name" if nodes else "no invite and no member"
        raise TaskNotFound(
            f"{name!r}: {reason}",
            "`gossipcache members` shows the ids of all nodes that were there today; give the id of"
            " any other one",
        )
    return nodes[0]


def _check_revocable(services: NodeContext, node: NodeId, name: str) -> None:
    """Raises `NotPermitted` for a scheduler."""
    known = services.policy.trust.cached_claims(node)
    if known is not None and "scheduler" in known.roles:
        raise NotPermitted(
            f"{name} is a scheduler, so it has the key that signs certificates, and could"
            " admit itself again",
            "run `gossipcache cluster recover FILE --without NODE` with the recovery file",
        )


async def revoke_invite_or_node(services: NodeContext, name: str, *, with_nodes: bool) -> None:
    """Closes the invite `name`, and with `with_nodes` puts out all nodes that came by it. Or puts
    out the node with this id or name. Raises `TaskNotFound` if there is neither, and `NotPermitted`
    if a scheduler would be put out."""
    policy_service, members = services.policy, services.membership.members()
    if re.fullmatch(f"[0-9a-f]{{{2 * INVITE_ID_BYTES}}}", name):
        field = "revoked_invites" if with_nodes else "closed_invites"
        # The name of a node can look like an invite. Then both go.
        named = [member for member in members if member.name == name]
        invited = [member for member in members if with_nodes and member.invite.hex() == name]
        for member in (*named, *invited):
            _check_revocable(services, member.node_id, member.name)
        nodes = [member.node_id for member in named]
        await policy_service.amend_policy(**{field: [bytes.fromhex(name)]}, revoked_nodes=nodes)
        log_event(services, "revoke an invite", invite=name, with_nodes=with_nodes)
        return
    node = _resolve_node(services, name)
    _check_revocable(services, node, name)
    await policy_service.amend_policy(revoked_nodes=[node])
    log_event(services, "revoke a node", revoked=node, name=name)
