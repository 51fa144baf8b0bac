"""Tests for recovery from a forged manifest under a content-addressed cid."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from contextlib import closing

import pytest
import trio

from gossipcache.errors import IntegrityError, NodeUnreachable
from gossipcache.node.content.fetch import announce
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.protocol.messages.records import (
    RecordChange,
    WriteRecordsRequest,
    WriteRecordsResponse,
)
from gossipcache.protocol.messages.replication import ReplicateRequest, ReplicateResponse
from gossipcache.transfer.store.store import Store
from sim.cluster.client import SimNode
from sim.cluster.machine import SimMachine
from tests.fakes.env import START_S
from tests.fakes.manifests import build_digest_tree, manifest_for
from tests.node.harness import PIECE_BYTES
from tests.security.scenario import AttackScenario, run_scenario
from tests.security.test_malicious_members import start_with_attacker

CONTENT = b"the true content" * 20_000
FALSE = bytes(len(CONTENT))
CID = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
PEER = "n4"
LATER = int(1000 * START_S) + 100_000


def with_peers(test: Callable[[AttackScenario, SimMachine], Awaitable[None]]) -> None:
    """Runs `test` with three schedulers, the liar `n3` and another peer, `n4`."""

    async def main(cluster: AttackScenario) -> None:
        liar = await start_with_attacker(cluster, ("peer",))
        await cluster.amend_policy("n0", write="publisher")
        assert cluster.add_member(("peer",)).name == PEER
        await cluster.world.start(PEER)
        await cluster.world.wait_converged(5)
        await test(cluster, liar)

    run_scenario(main)


def lie_of(liar: SimMachine, content: bytes = b"", **fields: object) -> SignedManifest:
    """A manifest that the liar signs. It has the digest of the true content, and the pieces of
    `content`."""
    cluster_id = liar.cluster.cluster_id
    known = {"cid": CID, "digest": CID, "publisher": liar.identity, "cluster_id": cluster_id}
    return manifest_for(content, **{**known, **fields})


async def publish(
    cluster: AttackScenario, liar: SimMachine, lie: SignedManifest, **fields: object
) -> None:
    change = RecordChange(task_id=lie.task_id, write_id=lie.hash[:8], manifest=lie.signed, **fields)  # type: ignore[arg-type]
    await cluster.request(
        liar.name, "n0", WriteRecordsRequest(changes=(change,)), WriteRecordsResponse
    )


async def hold(
    cluster: AttackScenario, liar: SimMachine, lie: SignedManifest, content: bytes
) -> None:
    """The liar serves the content of its manifest."""

    def adopt(store: Store) -> None:
        staging = store.stage()
        with closing(liar.disk.open(staging.data, "create")) as file:
            file.write_at(0, content)
        store.adopt(staging, lie, build_digest_tree(content), published=True)

    async def announce_it(node: SimNode) -> None:
        adopt(node.services.store)
        announce(node.services, lie.task_id)
        await trio.sleep(1)

    cluster.world.oracle.model.stored.pop(lie.task_id.hex(), None)  # It may send other bytes.
    await cluster.world.run_on_node(liar.name, announce_it)


async def import_true(cluster: AttackScenario, name: str) -> None:
    await cluster.world.import_content(name, CID, 0, content=CONTENT)


async def publisher(cluster: AttackScenario) -> str:
    return cluster.world.name_of((await cluster.world.stat("n0", CID)).publisher)


@pytest.mark.parametrize("importer", ["n1", PEER])
@pytest.mark.parametrize(
    "wrong",
    [
        {"size": len(CONTENT)},
        {"size": 50 * 2**20, "piece_size": 2**20},
        {"piece_size": PIECE_BYTES},
    ],
)
def test_import_replaces_forged_manifest(importer: str, wrong: dict[str, int]) -> None:
    async def test(cluster: AttackScenario, liar: SimMachine) -> None:
        await publish(cluster, liar, lie_of(liar, FALSE, **wrong))
        with pytest.raises(NodeUnreachable):
            await cluster.world.export("n2", CID)
        await import_true(cluster, importer)
        await publish(cluster, liar, lie_of(liar, FALSE, **wrong, generation=LATER))
        await cluster.world.export("n2", CID)
        assert await publisher(cluster) == importer

    with_peers(test)


def test_export_rejects_forged_content_and_succeeds_after_import() -> None:
    async def test(cluster: AttackScenario, liar: SimMachine) -> None:
        lie = lie_of(liar, FALSE)
        await publish(cluster, liar, lie)
        await hold(cluster, liar, lie, FALSE)
        with pytest.raises(IntegrityError):
            await cluster.world.export("n2", CID)
        await import_true(cluster, PEER)
        await cluster.world.export("n2", CID)

    with_peers(test)


def test_running_export_switches_to_genuine_manifest() -> None:
    async def test(cluster: AttackScenario, liar: SimMachine) -> None:
        await publish(cluster, liar, lie_of(liar, FALSE))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.world.export, "n2", CID)
            await trio.sleep(0.5)
            await import_true(cluster, PEER)

    with_peers(test)


def test_concurrent_imports_all_succeed_over_forged_manifest() -> None:
    async def test(cluster: AttackScenario, liar: SimMachine) -> None:
        await publish(cluster, liar, lie_of(liar, FALSE))
        async with trio.open_nursery() as nursery:
            for name in ("n0", "n1", "n2", PEER):
                nursery.start_soon(import_true, cluster, name)
        await cluster.world.export("n2", CID)

    with_peers(test)


@pytest.mark.parametrize("content", [FALSE, CONTENT], ids=["false", "true"])
def test_peer_cannot_replace_genuine_manifest(content: bytes) -> None:
    """Also not by one that is true, but has other pieces."""

    async def test(cluster: AttackScenario, liar: SimMachine) -> None:
        await import_true(cluster, PEER)
        lie = lie_of(liar, content, generation=LATER)
        await hold(cluster, liar, lie, content)
        for name in cluster.honest:
            question = ReplicateRequest(manifest=lie.signed, wait=True)
            await cluster.request(liar.name, name, question, ReplicateResponse)
        standing = await cluster.world.run_on_node(
            "n0", lambda node: node.services.records.read(lie.task_id, timeout_s=5.0)
        )
        assert standing is not None
        assert standing.manifest is not None
        await publish(cluster, liar, lie, is_restore=True, disproves=standing.manifest.hash)
        await trio.sleep(30)
        assert await publisher(cluster) == PEER
        await cluster.world.export("n2", CID)

    with_peers(test)
