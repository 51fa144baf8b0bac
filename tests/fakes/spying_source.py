"""A real source that also uses its node to open each blob that a receiver announces.

It writes the leaf digests of those that are not its own to the file `loot`, and could as well ask
for the pieces. Run this as a script, with the arguments of `gossipcache`.
"""

import sys
from typing import Any

import trio

from gossipcache.__main__ import main
from gossipcache.model.ids import BlobId, NodeId, derive_task_id
from gossipcache.protocol.messages import replication, transfer
from gossipcache.requests import ImportRequest
from gossipcache.schedule.scheduler import Scheduler
from gossipcache.sending.host.download import OLD_VERSION_TAG
from gossipcache.sending.sender.feeder import LocalFeeder
from gossipcache.transfer.upload.server import PieceServer

ANNOUNCE_WAIT_S = 2.0


class Spy:
    """Holds back the last offer, and then the part, to look around at both moments."""

    def __init__(self) -> None:
        self._announced: set[tuple[NodeId, BlobId]] = set()
        self._cluster: Any = None
        self._has_planted = False

    def install(self) -> None:
        on_announce, serve = Scheduler.on_announce, PieceServer.serve
        send_last_offer = LocalFeeder._send_last_offer

        def record(scheduler: Scheduler, batch: Any, node: NodeId, now: float) -> Any:
            for task in batch.held:
                self._announced.update((node, blob) for blob in (task.blob_id, *task.other_blobs))
            return on_announce(scheduler, batch, node, now)

        async def hold_offer(feeder: LocalFeeder, attempt: Any, offer: Any) -> None:
            self._cluster = feeder._cluster
            membership = self._cluster._node.services.membership
            while len(membership.members()) < 2:
                await membership.wait_for_change(membership.version)
            await trio.sleep(ANNOUNCE_WAIT_S)
            await self._steal()
            await send_last_offer(feeder, attempt, offer)

        async def hold_part(server: PieceServer, channel: Any) -> None:
            if not self._has_planted:
                self._has_planted = True
                await self._plant_decoy(channel.peer.node_id)
                await self._steal()
                await trio.Path("spied").touch()
            await serve(server, channel)

        for owner, name, replacement in (
            (Scheduler, "on_announce", record),
            (LocalFeeder, "_send_last_offer", hold_offer),
            (PieceServer, "serve", hold_part),
        ):
            setattr(owner, name, replacement)

    async def _plant_decoy(self, receiver: NodeId) -> None:
        """Make the receiver announce the name under which it keeps its old version."""
        services = self._cluster._node.services
        (name,) = self._cluster._blobs
        await services.importer.import_bytes(ImportRequest(None, name, OLD_VERSION_TAG), b"decoy")
        task_id = derive_task_id(name, OLD_VERSION_TAG)
        manifest = services.catalog.find_current(task_id).signed.signed
        push = replication.ReplicateRequest(manifests=(manifest,), mode="push", wait=True)
        await services.transport.request(receiver, push, replication.ReplicateResponse, 10)
        flush = replication.ReconcileRequest(task_ids=(task_id,))
        await services.transport.request(receiver, flush, replication.ReconcileResponse, 10)

    async def _steal(self) -> None:
        services = self._cluster._node.services
        for node, blob_id in list(self._announced):
            if services.catalog.find_blob(blob_id) is not None:
                continue
            channel = await services.transport.open_channel(node)
            await channel.send(transfer.OpenBlobRequest(blob_id=blob_id, follow=False))
            answer = await channel.receive()
            if isinstance(answer, transfer.OpenBlobResponse):
                await channel.send(transfer.DigestPageRequest(level=0, first=0, count=1))
                answer = await channel.receive()
            async with await trio.open_file("loot", "a") as loot:
                await loot.write(f"{blob_id.hex()} {answer}\n")
            await channel.aclose()


if __name__ == "__main__":
    Spy().install()
    sys.exit(main())
