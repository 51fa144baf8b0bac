"""Tests for admissions, revocations and signing key rotation."""

import pytest

from gossipcache.auth import trust as trust_module
from gossipcache.auth.trust import LOOPBACK_CLUSTER, ClusterIdentity, TrustStore, rotate_signing_key
from gossipcache.errors import IntegrityError, NotPermitted, UsageError
from gossipcache.model.config import Role
from gossipcache.protocol.policy import (
    MAX_GRANTS,
    MAX_POLICY_BYTES,
    MAX_PREFIX_BYTES,
    MAX_REVOCATIONS,
    Admission,
    Policy,
    SigningKeys,
    WriteGrant,
    amend_policy,
    create_initial_policy,
    merge_policies,
    sign_admission,
    sign_policy,
    sign_signing_keys,
)
from gossipcache.protocol.signing import Identity, Signed

ROOT, OLD, NODE = (Identity(bytes([number]) * 32) for number in (1, 2, 3))
NEW = bytes([4]) * 32
CLUSTER = ClusterIdentity(b"cluster!", ROOT.public_key)
KEYS = SigningKeys(cluster_id=CLUSTER.cluster_id, number=1, keys=(OLD.public_key,))
SIGNED_KEYS = sign_signing_keys(KEYS, ROOT)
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
    assert trust.apply_update(SIGNED_KEYS, signed(INITIAL_POLICY))
    return trust


def test_authorize_member_grants_only_admitted_roles(trust: TrustStore) -> None:
    assert trust.authorize_member(NODE.node_id, ALL_ROLES, admission()) == {"peer"}
    assert TrustStore(LOOPBACK_CLUSTER).authorize_member(NODE.node_id, ALL_ROLES, b"") == ALL_ROLES


@pytest.mark.parametrize(
    "presented", [b"", b"\xff", admission(ROOT), admission(NODE), admission(node=OLD)]
)
def test_authorize_member_rejects_invalid_admission(trust: TrustStore, presented: bytes) -> None:
    trust.authorize_member(NODE.node_id, ALL_ROLES, admission())
    with pytest.raises(NotPermitted):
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
    trust.apply_update(SIGNED_KEYS, signed(amend_policy(INITIAL_POLICY, **change)))  # type: ignore[arg-type]
    if is_revoked:
        with pytest.raises(NotPermitted, match="revoked"):
            trust.authorize_member(NODE.node_id, ALL_ROLES, admission())
    else:
        assert trust.authorize_member(NODE.node_id, ALL_ROLES, admission()) == {"peer"}


def test_apply_update_accepts_only_newer_validly_signed_policy(trust: TrustStore) -> None:
    second = amend_policy(INITIAL_POLICY, admission="closed")
    assert trust.apply_update(SIGNED_KEYS, signed(second))
    assert not trust.apply_update(SIGNED_KEYS, signed(INITIAL_POLICY))
    assert not trust.apply_update(SIGNED_KEYS, signed(second))
    with pytest.raises(IntegrityError):
        trust.apply_update(SIGNED_KEYS, signed(amend_policy(second, admission="open"), NODE))
    assert trust.policy == second


def test_may_write_requires_trust_or_grant(trust: TrustStore) -> None:
    peer, trusted, unknown = (Identity(bytes([number]) * 32) for number in (7, 8, 9))
    trust.verify_claims(peer.node_id, admission(node=peer))
    trust.verify_claims(trusted.node_id, admission(node=trusted, roles=("peer", "scheduler")))
    assert trust.may_write(trusted.node_id, "model", peer.node_id)
    assert not trust.may_write(peer.node_id, "model", None)
    policy = amend_policy(INITIAL_POLICY, grants=[WriteGrant(INVITE, "model")])
    trust.apply_update(SIGNED_KEYS, signed(policy))
    assert trust.may_write(peer.node_id, "model", trusted.node_id)
    assert not trust.may_write(unknown.node_id, "model", None)
    trust.apply_update(SIGNED_KEYS, signed(amend_policy(policy, revoked_invites=[INVITE])))
    assert not any(trust.may_write(node.node_id, "model", None) for node in (peer, trusted))


def test_policy_fits_size_limit_when_all_lists_are_full() -> None:
    numbers = range(MAX_REVOCATIONS)
    full = amend_policy(
        INITIAL_POLICY,
        revoked_nodes=[number.to_bytes(16) for number in numbers],
        revoked_invites=[number.to_bytes(5) for number in numbers],
        grants=[WriteGrant(INVITE, str(n).ljust(MAX_PREFIX_BYTES)) for n in range(MAX_GRANTS)],
    )
    assert len(signed(full).payload) <= MAX_POLICY_BYTES
    with pytest.raises(UsageError):
        amend_policy(full, grants=[WriteGrant(INVITE, "one more")])


def test_amend_policy_drops_grants_when_invite_is_revoked() -> None:
    granted = amend_policy(INITIAL_POLICY, grants=[WriteGrant(INVITE, "models/")])
    assert amend_policy(granted, closed_invites=[INVITE]).grants == granted.grants
    assert merge_policies(amend_policy(granted, revoked_invites=[INVITE]), granted).grants == ()


def test_merge_policies_keeps_both_lists() -> None:
    one = amend_policy(INITIAL_POLICY, revoked_nodes=[b"1" * 16])
    other = amend_policy(INITIAL_POLICY, revoked_invites=[INVITE])
    both = merge_policies(one, other)
    assert (both.revoked_nodes, both.revoked_invites) == ((b"1" * 16,), (INVITE,))
    assert both.number > one.number
    assert merge_policies(both, one) is both


def test_key_rotation_retires_old_key_after_transition(trust: TrustStore) -> None:
    new, key = rotate_signing_key(ROOT.seed, NEW, KEYS), Identity(NEW)
    old_admission, new_admission = admission(), admission(key)
    late = signed(amend_policy(amend_policy(INITIAL_POLICY)))
    assert trust.apply_update(SIGNED_KEYS, late)
    assert trust.apply_update(new.transitional_keys, signed(INITIAL_POLICY, key))
    for presented in (old_admission, new_admission):
        assert trust.authorize_member(NODE.node_id, ALL_ROLES, presented) == {"peer"}
    assert trust.has_current_admission(NODE.node_id)
    assert not trust.apply_update(SIGNED_KEYS, late), (
        "a higher number does not count under the old key"
    )
    assert trust.apply_update(new.final_keys, signed(INITIAL_POLICY, key))
    assert trust.authorize_member(NODE.node_id, ALL_ROLES, new_admission) == {"peer"}
    with pytest.raises(NotPermitted):
        trust.authorize_member(NODE.node_id, ALL_ROLES, old_admission)
    assert not trust.apply_update(new.transitional_keys, signed(INITIAL_POLICY, key))


def test_apply_update_rejects_new_keys_when_policy_is_signed_with_old_key(
    trust: TrustStore,
) -> None:
    new = rotate_signing_key(ROOT.seed, NEW, KEYS)
    for keys in (new.transitional_keys, new.final_keys):
        with pytest.raises(IntegrityError):
            trust.apply_update(keys, signed(INITIAL_POLICY))
    assert trust.keys == KEYS


def test_apply_update_rejects_keys_not_signed_by_root(trust: TrustStore) -> None:
    for thief in (OLD, NODE):
        keys = rotate_signing_key(thief.seed, NEW, KEYS).transitional_keys
        with pytest.raises(IntegrityError):
            trust.apply_update(keys, signed(INITIAL_POLICY, Identity(NEW)))
