"""Which nodes take part: admissions, revocations, and a new signing key."""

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
    initial_policy,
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
FIRST = initial_policy(CLUSTER.cluster_id)
INVITE = b"12345"
BOTH = frozenset(("peer", "scheduler"))


def admission(
    key: Identity = OLD, node: Identity = NODE, roles: tuple[Role, ...] = ("peer",)
) -> bytes:
    made = Admission(CLUSTER.cluster_id, node.node_id, roles, INVITE)
    return sign_admission(made, key)


def signed(policy: Policy, key: Identity = OLD) -> Signed:
    return sign_policy(policy, key)


@pytest.fixture
def trust() -> TrustStore:
    trust = TrustStore(CLUSTER)
    assert trust.apply_update(sign_signing_keys(KEYS, ROOT), signed(FIRST))
    return trust


def test_a_node_gets_the_roles_that_it_was_admitted_with(trust: TrustStore) -> None:
    assert trust.authorize_member(NODE.node_id, BOTH, admission()) == {"peer"}
    assert TrustStore(LOOPBACK_CLUSTER).authorize_member(NODE.node_id, BOTH, b"") == BOTH


@pytest.mark.parametrize(
    "shown", [b"", b"\xff", admission(ROOT), admission(NODE), admission(node=OLD)]
)
def test_an_admission_of_another_key_or_node_is_refused(trust: TrustStore, shown: bytes) -> None:
    with pytest.raises(NotPermitted, match="no valid admission"):
        trust.authorize_member(NODE.node_id, BOTH, shown)


def test_admissions_of_many_keys_do_not_fill_the_memory(
    trust: TrustStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trust_module, "MAX_CACHED_ADMISSIONS", 3)
    keys = [Identity(bytes([number]) * 32) for number in range(10, 20)]
    for key in keys:
        trust.authorize_member(key.node_id, BOTH, admission(node=key))
    assert [trust.cached_claims(key.node_id) is not None for key in keys].count(True) == 3
    assert trust.authorize_member(keys[0].node_id, BOTH, admission(node=keys[0])) == {"peer"}


@pytest.mark.parametrize(
    ("change", "is_out"),
    [
        ({"revoked_nodes": [NODE.node_id]}, True),
        ({"revoked_invites": [INVITE]}, True),
        ({"closed_invites": [INVITE]}, False),
        ({"revoked_nodes": [OLD.node_id]}, False),
    ],
)
def test_a_revocation_names_a_node_or_an_invite(
    trust: TrustStore, change: dict[str, list[bytes]], is_out: bool
) -> None:
    trust.apply_update(None, signed(amend_policy(FIRST, **change)))  # type: ignore[arg-type]
    if is_out:
        with pytest.raises(NotPermitted, match="revoked"):
            trust.authorize_member(NODE.node_id, BOTH, admission())
    else:
        assert trust.authorize_member(NODE.node_id, BOTH, admission()) == {"peer"}


def test_only_newer_policies_of_the_signing_key_count(trust: TrustStore) -> None:
    second = amend_policy(FIRST, write="anyone")
    assert not trust.may_write(NODE.node_id, OLD.node_id)
    assert trust.apply_update(None, signed(second))
    assert trust.may_write(NODE.node_id, OLD.node_id)
    assert not trust.apply_update(None, signed(FIRST))
    assert not trust.apply_update(None, signed(second))
    with pytest.raises(IntegrityError):
        trust.apply_update(None, signed(amend_policy(second, write="publisher"), NODE))
    assert trust.policy == second


def test_a_publisher_always_writes(trust: TrustStore) -> None:
    assert trust.may_write(NodeId(NODE.node_id), NodeId(NODE.node_id))


def test_schedulers_free_the_names_that_a_revoked_node_has_taken(trust: TrustStore) -> None:
    peer, scheduler, liar = (Identity(bytes([number]) * 32) for number in (7, 8, 9))
    trust.authorize_member(peer.node_id, BOTH, admission(node=peer))
    trust.authorize_member(
        scheduler.node_id, BOTH, admission(node=scheduler, roles=("peer", "scheduler"))
    )
    assert not trust.may_write(scheduler.node_id, liar.node_id)
    revoked = amend_policy(FIRST, revoked_nodes=[liar.node_id])
    trust.apply_update(None, signed(revoked))
    assert trust.may_write(scheduler.node_id, liar.node_id)
    assert not trust.may_write(peer.node_id, liar.node_id)
    trust.apply_update(None, signed(amend_policy(revoked, revoked_nodes=[scheduler.node_id])))
    assert not trust.may_write(scheduler.node_id, liar.node_id)


def test_revocations_of_two_policies_are_joined() -> None:
    one = amend_policy(FIRST, revoked_nodes=[b"1" * 16])
    other = amend_policy(FIRST, revoked_invites=[INVITE])
    both = merge_revocations(one, other)
    assert (both.revoked_nodes, both.revoked_invites) == ((b"1" * 16,), (INVITE,))
    assert both.number > one.number
    assert merge_revocations(both, one) is both


def test_the_root_key_replaces_the_signing_key_in_two_steps(trust: TrustStore) -> None:
    new, key = rotate_signing_key(ROOT.seed, NEW, KEYS), Identity(NEW)
    old_admission, new_admission = admission(), admission(key)
    assert trust.apply_update(new.transitional_keys, None)
    for shown in (old_admission, new_admission):
        assert trust.authorize_member(NODE.node_id, BOTH, shown) == {"peer"}
    assert trust.has_current_admission(NODE.node_id)
    # What the old key signs now counts less than what the new one signs, whatever its number.
    assert trust.apply_update(None, signed(amend_policy(FIRST, write="anyone"), key))
    late = signed(amend_policy(amend_policy(amend_policy(FIRST)), write="publisher"))
    assert not trust.apply_update(None, late)
    assert trust.apply_update(new.final_keys, None)
    assert trust.authorize_member(NODE.node_id, BOTH, new_admission) == {"peer"}
    with pytest.raises(NotPermitted):
        trust.authorize_member(NODE.node_id, BOTH, old_admission)
    with pytest.raises(IntegrityError):
        trust.apply_update(None, late)
    assert not trust.apply_update(new.transitional_keys, None), "the old key does not come back"


def test_new_keys_with_a_void_policy_are_not_accepted_halfway(trust: TrustStore) -> None:
    """Or a thief could send the keys first, and nobody would notice their change."""
    new = rotate_signing_key(ROOT.seed, NEW, KEYS)
    with pytest.raises(IntegrityError):
        trust.apply_update(new.final_keys, signed(amend_policy(FIRST)))
    assert trust.apply_update(new.final_keys, signed(amend_policy(FIRST), Identity(NEW)))


def test_only_the_root_key_names_signing_keys(trust: TrustStore) -> None:
    for thief in (OLD, NODE):
        with pytest.raises(IntegrityError):
            trust.apply_update(rotate_signing_key(thief.seed, NEW, KEYS).transitional_keys, None)
