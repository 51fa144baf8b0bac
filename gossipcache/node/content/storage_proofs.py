"""Obtain permission to drop a complete copy.

Other holders must first prove that they have theirs. Otherwise a peer could get the only copy
evicted by announcing one that it does not have.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from functools import partial

import trio

from gossipcache.errors import GossipcacheError, IntegrityError
from gossipcache.model.ids import NodeId, TaskId
from gossipcache.model.timeouts import RPC_RETRY_INTERVAL_S, RPC_TIMEOUT_S
from gossipcache.net.interface import Peer
from gossipcache.node.context import NodeContext
from gossipcache.protocol.messages.records import split_into_messages
from gossipcache.protocol.messages.replication import (
    NONCE_BYTES,
    StorageProofRequest,
    StorageProofResponse,
)
from gossipcache.transfer.store.rows import Reference
from gossipcache.transfer.store.store import Store

SAMPLE_COUNT = 32
SAMPLE_BYTES = 1024
EXTRA_HOLDERS_CHALLENGED = 7
NEW_COPY_TIMEOUT_S = 3.0
"""How long a new copy may take to be announced."""


async def release_copies(
    services: NodeContext, required: Mapping[TaskId, int], *, wait: bool = False
) -> set[TaskId]:
    """Return the tasks whose current copy this node may drop within the next 30 seconds.

    For each task, `required` other nodes must prove their copies, and the replicas must agree. A
    corrupt copy may always be dropped. With `wait`, refusals are retried for a few seconds.
    """
    deadline = trio.current_time() + (NEW_COPY_TIMEOUT_S if wait else 0.0)
    released: set[TaskId] = set()
    while remaining := {key: count for key, count in required.items() if key not in released}:
        provers = await _challenge_holders(services, remaining, released)
        if provers:
            released.update(await services.announcer.request_evictions(provers, RPC_TIMEOUT_S))
        if trio.current_time() >= deadline:
            break
        if len(released) < len(required):
            await trio.sleep(RPC_RETRY_INTERVAL_S)
    return released


async def _challenge_holders(
    services: NodeContext, required: Mapping[TaskId, int], corrupt: set[TaskId]
) -> dict[TaskId, list[NodeId]]:
    """Return enough proven holders for each task that has them, and fill in `corrupt`."""
    store, nonce = services.store, services.env.entropy(NONCE_BYTES)
    copies = await services.announcer.find_copies(list(required), RPC_TIMEOUT_S)
    references = [item for key in required if (item := store.index.find_current(key))]
    by_node: dict[NodeId, list[Reference]] = {}
    challenged: set[TaskId] = set()
    for item in references:
        for node in _choose_holders(services, item, copies.get(item.task_id, ()), required):
            by_node.setdefault(node, []).append(item)
            challenged.add(item.task_id)

    def read_own_samples() -> dict[TaskId, bytes]:
        found = {}
        for item in references:
            with suppress(GossipcacheError, OSError):
                if not _is_intact(store, item):
                    corrupt.add(item.task_id)
                elif item.task_id in challenged:
                    found[item.task_id] = _read_samples(store, item, nonce)
        return found

    samples = await services.env.workers.run(read_own_samples)
    provers: dict[TaskId, list[NodeId]] = {task_id: [] for task_id in samples}

    async def challenge(node: NodeId, items: list[Reference]) -> None:
        tasks = tuple((item.task_id, item.manifest_hash) for item in items)
        try:
            response = await services.transport.request(
                node,
                StorageProofRequest(tasks=tasks, nonce=nonce),
                StorageProofResponse,
                RPC_TIMEOUT_S,
            )
        except GossipcacheError:
            return
        for item, digest in zip(items, response.digests, strict=False):
            if digest == _hash_samples(nonce, node, samples[item.task_id]):
                provers[item.task_id].append(node)
        if all(len(nodes) >= required[task_id] for task_id, nodes in provers.items()):
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for node, items in by_node.items():
            for batch in split_into_messages(item for item in items if item.task_id in samples):
                nursery.start_soon(challenge, node, batch)
    return {
        task_id: nodes[: required[task_id]]
        for task_id, nodes in provers.items()
        if len(nodes) >= required[task_id]
    }


def _choose_holders(
    services: NodeContext,
    reference: Reference,
    holders: Sequence[NodeId],
    required: Mapping[TaskId, int],
) -> list[NodeId]:
    others = [node for node in holders if node != services.node_id]
    count = required[reference.task_id]
    if len(others) < count:
        return []
    chosen = services.env.rng.sample(others, min(len(others), count + EXTRA_HOLDERS_CHALLENGED))
    # So many nodes could claim a copy that a random sample finds no honest one.
    publisher = [node for node in others if node == reference.signed.publisher]
    return list(dict.fromkeys((*publisher, *chosen)))


async def handle_storage_proof(
    services: NodeContext, _peer: Peer, request: StorageProofRequest
) -> StorageProofResponse:
    """Prove each copy that is durable and current under the given manifest."""
    store = services.store

    def prove(task_id: bytes, manifest_hash: bytes) -> bytes | None:
        current = store.index.find_current(TaskId(task_id))
        if services.is_stopping or current is None or current.manifest_hash != manifest_hash:
            return None
        with suppress(GossipcacheError, OSError):
            if store.index.get_blob(current.blob_id).state == "complete":
                samples = _read_samples(store, current, request.nonce)
                return _hash_samples(request.nonce, services.node_id, samples)
        return None

    digests = await services.env.workers.run(lambda: tuple(prove(*task) for task in request.tasks))
    return StorageProofResponse(digests=digests)


def _is_intact(store: Store, reference: Reference) -> bool:
    """Return whether our copy is complete. One that was touched from outside is verified first."""
    with store.lease(reference.blob_id):
        try:
            store.open(reference.blob_id).close()
        except (IntegrityError, OSError):
            store.verify(reference.blob_id)
        return store.index.has_complete_blob(reference.blob_id)


def _read_samples(store: Store, reference: Reference, nonce: bytes) -> bytes:
    with store.lease(reference.blob_id), closing(store.open_complete(reference.blob_id)) as file:
        if reference.size <= SAMPLE_COUNT * SAMPLE_BYTES:
            return file.read_at(0, reference.size)
        hash_seed = partial(hashlib.blake2b, digest_size=8)
        seeds = (hash_seed(nonce + bytes([number])).digest() for number in range(SAMPLE_COUNT))
        offsets = (int.from_bytes(seed) % reference.size for seed in seeds)
        return b"".join(file.read_at(offset, SAMPLE_BYTES) for offset in offsets)


def _hash_samples(nonce: bytes, node: NodeId, samples: bytes) -> bytes:
    return hashlib.blake2b(nonce + node + samples, digest_size=32).digest()
