"""Tests for cluster policy: revocations, settings, and replayed or forged updates."""

from functools import partial

import pytest
import trio
from msgspec import structs

from gossipcache.auth.invites import InviteRole, create_invite_id
from gossipcache.errors import NotFound, NotPermitted
from gossipcache.protocol.messages.enrollment import (
    PolicyUpdate,
)
from gossipcache.protocol.policy import create_initial_policy, sign_policy
from sim.cluster.machine import SimMachine
from sim.faults import Partition
from sim.faults.injection.injector import FaultInjector
from tests.security.scenario import CID, SIZE, AttackScenario, run_scenario


async def start_with_untrusted_scheduler(cluster: AttackScenario) -> SimMachine:
    """Start four schedulers and return the last, which no longer counts as honest."""
    await cluster.start(4)
    fourth = cluster.world.machines[cluster.honest.pop()]
    return fourth


async def restart(cluster: AttackScenario, name: str) -> None:
    await cluster.world.kill(name)
    await cluster.world.start(name)


@pytest.mark.slow
def test_revocation_is_immediate_and_permanent() -> None:
    async def test(cluster: AttackScenario) -> None:
        fourth = await start_with_untrusted_scheduler(cluster)
        await cluster.world.import_content("n0", CID, SIZE)
        await cluster.world.export(fourth.name, CID)  # Opens connections to the other nodes.
        await cluster.amend_policy("n0", revoked_nodes=[fourth.identity.node_id])
        assert cluster.states(fourth.name) == {"unknown"}
        assert cluster.metric("connections_dropped", reason="revoked") > 0
        await cluster.wait_for_ring(["n0", "n1", "n2"])
        await restart(cluster, fourth.name)  # Its disk is intact.
        await trio.sleep(30.0)
        assert cluster.states(fourth.name) == {"unknown"}
        # The policy survives a restart of every node.
        for name in ("n0", "n1", "n2"):
            await restart(cluster, name)
        await cluster.wait_for_ring(["n0", "n1", "n2"])
        assert cluster.policy_numbers() == {2}
        assert cluster.states(fourth.name) == {"unknown"}

    run_scenario(test)


@pytest.mark.slow
def test_revoking_invite_removes_its_nodes() -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(3)
        invited = [cluster.add_member(("peer",)) for _ in range(2)]
        for machine in invited:
            authority = cluster.world.authority
            machine.credentials = authority.issue_credentials(machine.identity, ("peer",), b"12345")
            await cluster.world.start(machine.name)
        await cluster.world.expect_eventually(
            "they are members",
            lambda: all(cluster.states(machine.name) == {"alive"} for machine in invited),
            within_s=30.0,
        )
        await cluster.amend_policy("n0", revoked_invites=[b"12345"])
        assert [cluster.states(machine.name) for machine in invited] == [{"unknown"}] * 2

    run_scenario(test)


@pytest.mark.slow
def test_forgotten_peer_can_be_revoked_by_id() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await cluster.start(3)
        stolen = cluster.add_member(("peer",))
        await world.start(stolen.name)
        await world.wait_converged(4)
        await world.kill(stolen.name)
        await trio.sleep(30.0)
        await world.run_on_node("n0", lambda node: node.services.forgetter.forget([stolen.name]))
        await world.run_on_node(
            "n0", lambda node: node.services.admin.revoke(stolen.identity.node_id.hex())
        )
        await trio.sleep(5.0)
        await world.start(stolen.name)
        await trio.sleep(30.0)
        assert cluster.states(stolen.name) == {"unknown"}

    run_scenario(test)


@pytest.mark.slow
def test_revoke_selects_node_by_id_when_another_uses_that_id_as_name() -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(1)
        target = cluster.add_member(("peer",))
        target_id = target.identity.node_id.hex()
        decoy = cluster.world.add_machine(admitted=("peer",), name=target_id)
        running = [decoy.name, target.name]
        for name in running:
            await cluster.world.start(name)
        await cluster.world.wait_converged(1 + len(running))

        view = await cluster.world.run_on_node(
            "n0", lambda node: node.services.admin.revoke(target_id)
        )

        assert view.revoked_nodes == (target_id,)

    run_scenario(test)


@pytest.mark.slow
def test_revoke_applies_to_both_node_and_invite_with_same_name() -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(3)
        peer = cluster.world.add_machine(admitted=("peer",), name="0123456789")
        await cluster.world.start(peer.name)
        await cluster.world.expect_eventually(
            "the peer is a member", lambda: cluster.states(peer.name) == {"alive"}, within_s=30.0
        )
        view = await cluster.world.run_on_node(
            "n0", lambda node: node.services.admin.revoke(peer.config.name)
        )
        assert view.closed_invites == (peer.config.name,)
        assert view.revoked_nodes == (peer.identity.node_id.hex(),)

    run_scenario(test)


@pytest.mark.slow
def test_concurrent_revocations_are_both_applied() -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(3)
        first, second = b"1" * 16, b"2" * 16
        async with trio.open_nursery() as nursery:
            for name, node in (("n0", first), ("n1", second)):
                nursery.start_soon(partial(_revoke, cluster, name, node))

        def both_are_known() -> bool:
            views = [
                cluster.world.node(name).services.admin.describe_policy() for name in cluster.honest
            ]
            return all(view.revoked_nodes == (first.hex(), second.hex()) for view in views)

        await cluster.world.expect_eventually("all know both", both_are_known, within_s=30.0)

    run_scenario(test)


@pytest.mark.slow
def test_invite_revocation_propagates_when_policies_have_same_number() -> None:
    async def test(cluster: AttackScenario) -> None:
        world = cluster.world
        await cluster.start(3)
        key = world.node("n2").services.policy.authority.signing_key
        leaked = [
            create_invite_id(key, nonce, is_trusted=False).hex() for nonce in (b"one!", b"two!")
        ]
        await FaultInjector(world).inject(Partition(island=("n0",), for_s=60.0))
        await trio.sleep(30.0)
        await world.run_on_node("n0", lambda node: node.services.admin.revoke(leaked[0]))
        await world.run_on_node("n1", lambda node: node.services.admin.revoke(leaked[1]))
        await trio.sleep(90.0)
        assert world.has_converged()
        for name in cluster.honest:
            assert world.node(name).services.admin.describe_policy().closed_invites == tuple(
                sorted(leaked)
            )

    run_scenario(test)


async def _revoke(cluster: AttackScenario, on: str, node: bytes) -> None:
    policy_service = cluster.world.node(on).services.policy
    await cluster.world.run_on_node(
        on, lambda _node: policy_service.amend_policy(revoked_nodes=[node])
    )


@pytest.mark.slow
def test_forged_and_replayed_policies_are_ignored() -> None:
    async def test(cluster: AttackScenario) -> None:
        attacker = await start_with_untrusted_scheduler(cluster)
        old = await cluster.amend_policy("n0", encryption="off")
        await cluster.amend_policy("n0", admission="closed")
        made_up = structs.replace(create_initial_policy(attacker.cluster.cluster_id), number=9)
        own = PolicyUpdate(
            signing_keys=old.signing_keys, policy=sign_policy(made_up, attacker.identity)
        )
        await cluster.notify(attacker.name, own)
        await cluster.notify(attacker.name, old)
        await trio.sleep(5.0)
        assert cluster.metric("policy_invalid_signatures") == len(cluster.honest)
        assert cluster.policy_numbers() == {3}

    run_scenario(test)


@pytest.mark.slow
def test_peer_cannot_change_policy_or_invite() -> None:
    async def test(cluster: AttackScenario) -> None:
        peer = await start_with_peer(cluster)
        with pytest.raises(NotPermitted):
            await cluster.world.run_on_node(
                peer.name, lambda node: node.services.admin.change_policy(admission="closed")
            )
        with pytest.raises(NotPermitted):
            await cluster.world.run_on_node(
                peer.name, lambda node: node.services.admin.create_invite(InviteRole.AUTO, None)
            )

    run_scenario(test)


async def start_with_peer(cluster: AttackScenario) -> SimMachine:
    """Start three honest schedulers and a malicious peer, and return the peer."""
    await cluster.start(3)
    peer = cluster.add_member(("peer",))
    await cluster.world.start(peer.name)
    await cluster.world.expect_eventually(
        "the peer is a member", lambda: cluster.states(peer.name) == {"alive"}, within_s=30.0
    )
    return peer


@pytest.mark.slow
@pytest.mark.parametrize("name", ["f0" * 16, "0123456789"], ids=["node", "invite"])
def test_revoke_is_refused_when_id_is_unknown(name: str) -> None:
    async def test(cluster: AttackScenario) -> None:
        await cluster.start(2)
        with pytest.raises(NotFound) as raised:
            await cluster.world.run_on_node("n0", lambda node: node.services.admin.revoke(name))
        assert "cluster recover" in raised.value.hint
        assert cluster.policy_numbers() == {1}

    run_scenario(test)
