"""Tests for `cluster recover`."""

from functools import partial
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from gossipcache.errors import Conflict, NoSpace, NotFound, NotPermitted, UsageError
from gossipcache.model.results import RecoveryResult
from gossipcache.protocol.messages.enrollment import ReadmitRequest, ReadmitResponse
from gossipcache.protocol.policy import MAX_POLICY_NUMBER, MAX_REVOCATIONS, WriteGrant, sign_policy
from gossipcache.system.concurrency import map_concurrent, result_or_error
from tests.node.harness import SimCluster, node_id, query, run_in_cluster

SIZE = 3000


async def recover(world: SimCluster, name: str, **options: Any) -> RecoveryResult:
    root_seed = world.authority.root_key.seed
    return await world.run_on_node(
        name, lambda node: node.services.recovery.recover(root_seed, **options)
    )


async def amend_policy(world: SimCluster, name: str, **changes: Any) -> None:
    await world.run_on_node(name, lambda node: node.services.policy.amend_policy(**changes))
    await trio.sleep(10.0)


def list_members(world: SimCluster, name: str) -> dict[str, bool]:
    """Return whether each live member that a node knows is trusted."""
    return {
        m.name: m.is_trusted
        for m in world.node(name).services.status.list_members()
        if m.state == "alive"
    }


async def assert_cluster_works(world: SimCluster, expected: dict[str, bool]) -> None:
    """Assert that exactly these nodes are members, and that only the trusted ones can write."""
    await trio.sleep(10.0)
    for name, is_trusted in expected.items():
        assert list_members(world, name) == expected
        credentials = world.node(name).services.policy.credentials
        assert credentials is not None
        assert bool(credentials.signing_seed) == is_trusted
        if not is_trusted:
            with pytest.raises(NotPermitted):
                await world.import_content(name, f"from-{name}", SIZE)
            continue
        assert not (await world.import_content(name, f"from-{name}", SIZE)).warnings
        for reader in expected:
            await world.export(reader, f"from-{name}")
        await world.delete(name, f"from-{name}")


@pytest.mark.slow
def test_recover_trusts_only_named_members_and_keeps_files() -> None:
    async def test(world: SimCluster) -> None:
        for number in range(10):
            await world.import_content("n2", f"file-{number}", SIZE)
        result = await recover(world, "n0", trusted=[node_id(world, "n5")], without=["n4"])
        assert {node.name for node in result.trusted} == {"n0", "n5"}
        expected = {"n0": True, "n1": False, "n2": False, "n3": False, "n5": True}
        await assert_cluster_works(world, expected)
        for number in range(10):
            await world.export("n5", f"file-{number}")
        for name in world.running_names():
            await world.kill(name)
        await world.start_all(world.machines)
        await assert_cluster_works(world, expected)
        await amend_policy(world, "n5", admission="closed")
        assert world.node("n1").services.admin.describe_policy().admission == "closed"

    run_in_cluster(test, nodes=5, peers=1)


@pytest.mark.slow
@pytest.mark.parametrize("dead", [[], ["n1"]])
def test_recover_keeps_records_when_schedulers_become_peers(dead: list[str]) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE)
        await world.import_content("n0", "model", SIZE + 1, replace=True)
        for name in dead:
            await world.kill(name)
        await recover(world, "n3", without=["n2"])
        history = await world.run_on_node("n3", lambda node: node.history(query("model")))
        assert len(history.versions) == 2

    run_in_cluster(test, peers=1)


@pytest.mark.slow
def test_recover_works_on_peer_when_all_schedulers_are_gone() -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "model", SIZE)
        await world.export("n3", "model")
        await world.import_content("n0", "other", SIZE)
        await world.export("n4", "other")
        old_epoch = world.node("n4").services.records.epoch
        for name in ("n0", "n1", "n2"):
            await world.kill(name)
        result = await recover(world, "n3")
        assert {node.name for node in result.offline} == {"n0", "n1", "n2"}
        await world.export("n4", "model")
        await assert_cluster_works(world, {"n3": True, "n4": False})
        assert world.node("n3").services.records.epoch > old_epoch
        # A read-only member keeps its files, but can restore their records only once it is trusted.
        await recover(world, "n3", trusted=["n4"])
        await world.stop("n4")
        await world.start("n4")
        await trio.sleep(10.0)
        await world.export("n3", "other")

    run_in_cluster(test, peers=2)


@pytest.mark.slow
def test_recover_voids_policy_when_thief_has_filled_it() -> None:
    async def test(world: SimCluster) -> None:
        await amend_policy(
            world,
            "n2",
            revoked_nodes=[number.to_bytes(16) for number in range(MAX_REVOCATIONS)],
            grants=[WriteGrant(b"thief", "from-")],
            encryption="off",
            admission="closed",
        )
        thief = world.node("n2").services.policy
        assert thief.trust.signed_keys is not None
        assert thief.trust.policy is not None
        last = replace(thief.trust.policy, number=MAX_POLICY_NUMBER)
        thief.apply_update(thief.trust.signed_keys, sign_policy(last, thief.authority.signing_key))
        await trio.sleep(10.0)
        await recover(world, "n0", without=["n2"])
        await assert_cluster_works(world, {"n0": True, "n1": False, "n3": False})
        await world.run_on_node("n0", lambda node: node.services.admin.revoke("n3"))
        await trio.sleep(5.0)
        policy = world.node("n1").services.admin.describe_policy()
        assert (policy.encryption, policy.admission, policy.grants) == ("on", "open", ())
        assert set(policy.revoked_nodes) == {node_id(world, "n2"), node_id(world, "n3")}

    run_in_cluster(test, peers=1)


@pytest.mark.slow
@pytest.mark.parametrize("victims", [["n0"], ["n1", "n3"], ["n0", "n1", "n3"]])
def test_recover_readmits_members_when_thief_has_revoked_them(victims: list[str]) -> None:
    async def test(world: SimCluster) -> None:
        revoked = [world.machines[name].identity.node_id for name in victims]
        thief = world.node("n2").services.policy
        assert thief.trust.policy is not None
        assert thief.trust.signed_keys is not None
        policy = replace(thief.trust.policy, number=2, revoked_nodes=tuple(sorted(revoked)))
        update = thief.trust.signed_keys, sign_policy(policy, thief.authority.signing_key)
        for name in world.running_names():  # The thief sends it before it closes any connection.
            world.node(name).services.policy.apply_update(*update)
        await trio.sleep(60.0)
        await recover(world, "n0", without=["n2"], readmit_revoked=True)
        await assert_cluster_works(world, {"n0": True, "n1": False, "n3": False})

    run_in_cluster(test, peers=1)


@pytest.mark.slow
def test_recover_keeps_revoked_member_out_and_grants_when_asked() -> None:
    async def test(world: SimCluster) -> None:
        await amend_policy(world, "n0", grants=[WriteGrant(b"12345", "models/")])
        await world.run_on_node("n0", lambda node: node.services.admin.revoke("n1"))
        await recover(world, "n0", keep_grants=True)
        await assert_cluster_works(world, {"n0": True, "n2": False})
        assert [
            grant.prefix for grant in world.node("n2").services.admin.describe_policy().grants
        ] == ["models/"]

    run_in_cluster(test, nodes=1, peers=2)


@pytest.mark.slow
def test_recover_excludes_node_when_old_key_admits_it_meanwhile() -> None:
    async def test(world: SimCluster) -> None:
        late = world.add_machine().name
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(recover, world, "n0", without=["n2"]))
            await trio.sleep(1.0)
            await world.start(late)
        await assert_cluster_works(world, {"n0": True, "n1": False})

    run_in_cluster(test)


@pytest.mark.slow
def test_recover_changes_nothing_when_refused() -> None:
    async def test(world: SimCluster) -> None:
        with pytest.raises(NotPermitted):
            await world.run_on_node("n0", lambda node: node.services.recovery.recover(bytes(32)))
        with pytest.raises(UsageError):
            await recover(world, "n0", without=["n0"])
        with pytest.raises(NotFound):
            await recover(world, "n0", trusted=["00" * 16])
        medium = world.machines["n0"].disk.medium
        capacity_bytes, medium.capacity_bytes = medium.capacity_bytes, 0
        with pytest.raises(NoSpace):
            await recover(world, "n0")
        medium.capacity_bytes = capacity_bytes
        await assert_cluster_works(world, {"n0": True, "n1": True})
        assert world.node("n0").services.policy.trust.recovery_count == 0

    run_in_cluster(test, nodes=2)


@pytest.mark.slow
def test_recover_finishes_when_caller_is_cancelled() -> None:
    async def test(world: SimCluster) -> None:
        async def interrupt_and_repeat(_node: object) -> None:
            start = partial(
                world.node("n0").services.recovery.recover,
                world.authority.root_key.seed,
                without=["n2"],
            )
            with trio.move_on_after(0.5):
                await start()
            with pytest.raises(Conflict):
                await start()

        await world.run_on_node("n0", interrupt_and_repeat)
        await assert_cluster_works(world, {"n0": True, "n1": False})
        assert len(world.node("n1").services.policy.trust.signing_keys) == 1

    run_in_cluster(test)


@pytest.mark.slow
def test_recover_can_be_repeated_when_node_crashes_during_it() -> None:
    async def test(world: SimCluster) -> None:
        await world.kill("n2")  # The recovery waits for it.
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(recover, world, "n0"))
            await trio.sleep(2.0)
            nursery.cancel_scope.cancel()
        await world.kill("n0")
        await world.start("n0")
        await trio.sleep(30.0)
        await recover(world, "n0")
        await assert_cluster_works(world, {"n0": True, "n1": False})

    run_in_cluster(test)


@pytest.mark.slow
def test_concurrent_recoveries_leave_one_signing_key() -> None:
    async def test(world: SimCluster) -> None:
        def try_recover(name: str) -> Any:
            return result_or_error(partial(recover, world, name))

        outcomes = await map_concurrent(["n0", "n1"], try_recover, limit=2)
        (result,) = [item for item in outcomes if not isinstance(item, Conflict)]
        peers = {node.name: False for node in result.peers}
        await assert_cluster_works(world, {result.trusted[0].name: True, **peers})

    run_in_cluster(test)


def test_member_refuses_credentials_when_sender_is_not_trusted() -> None:
    async def test(world: SimCluster) -> None:
        issuer, victim = world.node("n0").services.policy, world.machines["n0"].identity
        keys, policy = issuer.trust.signed_keys, issuer.trust.signed_policy
        claims = issuer.trust.cached_claims(victim.node_id)
        assert keys is not None
        assert policy is not None
        assert claims is not None
        genuine = issuer.authority.issue_credentials(victim.public_key, claims, keys, policy)
        request = ReadmitRequest(
            credentials=replace(genuine, chain="", signing_seed=b""),
            record=world.node("n0").services.membership.me.record,
            is_forced=True,
        )
        with pytest.raises(NotPermitted):
            await world.run_on_node(
                "n1",
                lambda node: node.services.transport.request(
                    victim.node_id, request, ReadmitResponse, 5.0
                ),
            )

    run_in_cluster(test, nodes=1, peers=1)
