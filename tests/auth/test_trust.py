"""Tests for admissions, revocations and signing key rotation."""

from __future__ import annotations

import pytest

from gossipcache.auth import trust as trust_module
from gossipcache.auth.trust import LOOPBACK_CLUSTER, ClusterIdentity, TrustStore, rotate_signing_key
from gossipcache.errors import IntegrityError, NotPermitted
from gossipcache.model.config import Role
from gossipcache.model.ids import NodeId
from gossipcache.protocol.policy import (
    Admission,
    Policy,
    SigningKeys,
    amend_policy,
    create_initial_policy,
    merge_revocations,
    sign_admission,
    sign_policy,
    sign_signing_keys,
)
from gossipcache.protocol.signing import Identity, Signed

ROOT, OLD, NODE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))
NEW = bytes([4]) * 32
CLUSTER = ClusterIdentity(b"cluster!", ROOT.public_key)
KEYS = SigningKeys(cluster_id=CLUSTER.cluster_id, number=1, keys=(OLD.public_key,))
INITIAL_POLICY = create_initial_policy(CLUSTER.cluster_id)
INVITE = b"12345"
ALL_ROLES = frozenset(("peer", "scheduler"))


def admission(
    key: Identity = OLD, node: Identity = NODE, roles: tuple[Role, ...] = ("peer",)
) -> bytes:
    unsigned = Admission(CLUSTER.cluster_id, node.node_id, roles, INVITE)
    return sign_admission(unsigned, key)


def signed(policy: Policy, key: Identity = OLD) -> Signed:
    return sign_policy(policy, key)


@pytest.fixture
def trust() -> TrustStore:
    trust = TrustStore(CLUSTER)
    assert trust.apply_update(sign_signing_keys(KEYS, ROOT), signed(INITIAL_POLICY))
    return trust


def test_authorize_member_grants_only_admitted_roles(trust: TrustStore) -> None:
    assert trust.authorize_member(NODE.node_id, ALL_ROLES, admission()) == {"peer"}
    assert TrustStore(LOOPBACK_CLUSTER).authorize_member(NODE.node_id, ALL_ROLES, b"") == ALL_ROLES


@pytest.mark.parametrize(
    "presented", [b"", b"\xff", admission(ROOT), admission(NODE), admission(node=OLD)]
)
def test_authorize_member_rejects_invalid_admission(trust: TrustStore, presented: bytes) -> None:
    with pytest.raises(NotPermitted, match="no valid admission"):
        trust.authorize_member(NODE.node_id, ALL_ROLES, presented)


def test_admission_cache_is_bounded(trust: TrustStore, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trust_module, "MAX_CACHED_ADMISSIONS", 3)
    keys = [Identity(bytes([number]) * 32) for number in range(10, 20)]
    for key in keys:
        trust.authorize_member(key.node_id, ALL_ROLES, admission(node=key))
    assert [trust.cached_claims(key.node_id) is not None for key in keys].count(True) == 3
    assert trust.authorize_member(keys[0].node_id, ALL_ROLES, admission(node=keys[0])) == {"peer"}


@pytest.mark.parametrize(
    ("change", "is_revoked"),
    [
        ({"revoked_nodes": [NODE.node_id]}, True),
        ({"revoked_invites": [INVITE]}, True),
        ({"closed_invites": [INVITE]}, False),
        ({"revoked_nodes": [OLD.node_id]}, False),
    ],
)
def test_revocation_applies_to_node_or_invite(
    trust: TrustStore, change: dict[str, list[bytes]], is_revoked: bool
) -> None:
    trust.apply_update(None, signed(amend_policy(INITIAL_POLICY, **change)))  # type: ignore[arg-type]
    if is_revoked:
        with pytest.raises(NotPermitted, match="revoked"):
            trust.authorize_member(NODE.node_id, ALL_ROLES, admission())
    else:
        assert trust.authorize_member(NODE.node_id, ALL_ROLES, admission()) == {"peer"}


def test_apply_update_accepts_only_newer_validly_signed_policy(trust: TrustStore) -> None:
    second = amend_policy(INITIAL_POLICY, write="anyone")
    assert not trust.may_write(NODE.node_id, OLD.node_id)
    assert trust.apply_update(None, signed(second))
    assert trust.may_write(NODE.node_id, OLD.node_id)
    assert not trust.apply_update(None, signed(INITIAL_POLICY))
    assert not trust.apply_update(None, signed(second))
    with pytest.raises(IntegrityError):
        trust.apply_update(None, signed(amend_policy(second, write="publisher"), NODE))
    assert trust.policy == second


def test_publisher_may_write_own_tasks(trust: TrustStore) -> None:
    assert trust.may_write(NodeId(NODE.node_id), NodeId(NODE.node_id))


def test_scheduler_may_write_tasks_of_revoked_publisher(trust: TrustStore) -> None:
    peer, scheduler, publisher = (Identity(bytes([number]) * 32) for number in (7, 8, 9))
    trust.authorize_member(peer.node_id, ALL_ROLES, admission(node=peer))
    trust.authorize_member(
        scheduler.node_id, ALL_ROLES, admission(node=scheduler, roles=("peer", "scheduler"))
    )
    assert not trust.may_write(scheduler.node_id, publisher.node_id)
    revoked = amend_policy(INITIAL_POLICY, revoked_nodes=[publisher.node_id])
    trust.apply_update(None, signed(revoked))
    assert trust.may_write(scheduler.node_id, publisher.node_id)
    assert not trust.may_write(peer.node_id, publisher.node_id)
    trust.apply_update(None, signed(amend_policy(revoked, revoked_nodes=[scheduler.node_id])))
    assert not trust.may_write(scheduler.node_id, publisher.node_id)


def test_merge_revocations_keeps_both_lists() -> None:
    one = amend_policy(INITIAL_POLICY, revoked_nodes=[b"1" * 16])
    other = amend_policy(INITIAL_POLICY, revoked_invites=[INVITE])
    both = merge_revocations(one, other)
    assert (both.revoked_nodes, both.revoked_invites) == ((b"1" * 16,), (INVITE,))
    assert both.number > one.number
    assert merge_revocations(both, one) is both


def test_key_rotation_retires_old_key_after_transition(trust: TrustStore) -> None:
    new, key = rotate_signing_key(ROOT.seed, NEW, KEYS), Identity(NEW)
    old_admission, new_admission = admission(), admission(key)
    assert trust.apply_update(new.transitional_keys, None)
    for presented in (old_admission, new_admission):
        assert trust.authorize_member(NODE.node_id, ALL_ROLES, presented) == {"peer"}
    assert trust.has_current_admission(NODE.node_id)
    # A policy signed with the new key outranks any signed with the old one, whatever its number.
    assert trust.apply_update(None, signed(amend_policy(INITIAL_POLICY, write="anyone"), key))
    late = signed(amend_policy(amend_policy(amend_policy(INITIAL_POLICY)), write="publisher"))
    assert not trust.apply_update(None, late)
    assert trust.apply_update(new.final_keys, None)
    assert trust.authorize_member(NODE.node_id, ALL_ROLES, new_admission) == {"peer"}
    with pytest.raises(NotPermitted):
        trust.authorize_member(NODE.node_id, ALL_ROLES, old_admission)
    with pytest.raises(IntegrityError):
        trust.apply_update(None, late)
    assert not trust.apply_update(new.transitional_keys, None), "the old key must stay retired"


def test_apply_update_rolls_back_keys_when_policy_is_invalid(trust: TrustStore) -> None:
    """Otherwise an attacker could change the keys unnoticed by pairing them with a bad policy."""
    new = rotate_signing_key(ROOT.seed, NEW, KEYS)
    with pytest.raises(IntegrityError):
        trust.apply_update(new.final_keys, signed(amend_policy(INITIAL_POLICY)))
    assert trust.apply_update(new.final_keys, signed(amend_policy(INITIAL_POLICY), Identity(NEW)))


def test_apply_update_rejects_keys_not_signed_by_root(trust: TrustStore) -> None:
    for thief in (OLD, NODE):
        with pytest.raises(IntegrityError):
            trust.apply_update(rotate_signing_key(thief.seed, NEW, KEYS).transitional_keys, None)
