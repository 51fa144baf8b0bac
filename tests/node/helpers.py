"""Helpers for inspecting and changing the content of simulated nodes."""

from pathlib import PurePath

import trio
from msgspec.structs import replace

from gossipcache.errors import NotPermitted
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import ImportResult
from gossipcache.protocol.manifest import SignedManifest, sign_manifest
from gossipcache.protocol.messages.replication import (
    CopyProgress,
    ReplicateRequest,
    ReplicateResponse,
    ReplicationMode,
)
from gossipcache.requests import CopyRequest
from gossipcache.transfer.store.rows import Reference
from tests.node.harness import (
    PIECE_BYTES,
    SimCluster,
    make_export_request,
    make_import_request,
    query,
    read,
)


def make_content(number: int, size: int = 3 * PIECE_BYTES) -> bytes:
    """Return content that begins with `number`."""
    return (b"%08d" % number).ljust(size, b"%d" % (number % 10))


async def import_latest(
    world: SimCluster, machine: str, data: bytes, **options: object
) -> ImportResult:
    """Create or replace the name `latest`, without telling the oracle."""
    path = world.machines[machine].write_user_file(f"in-{data[:8].decode()}", data)
    request = make_import_request(path, "latest", **({"replace": True} | options))
    return await world.run_on_node(machine, lambda node: node.import_file(request))


async def export_content(world: SimCluster, machine: str, cid: str = "latest") -> bytes | None:
    """Export a name that the oracle does not know, and return its content."""
    world.machines[machine].write_user_file("out", b"")
    request = make_export_request(cid, "out", overwrite=True, sync=True)
    await world.run_on_node(machine, lambda node: node.export(request))
    return read(world, machine, "out")


async def copy_name(world: SimCluster, machine: str, source: str, cid: str) -> ImportResult:
    return await world.run_on_node(machine, lambda node: node.copy(CopyRequest(query(source), cid)))


async def delete_local(world: SimCluster, machine: str, cid: str) -> bool:
    """Run `delete --local`, and return whether another machine's copy allowed it."""
    try:
        await world.delete(machine, cid, local=True)
    except NotPermitted:
        return False
    return True


def list_complete(world: SimCluster, machine: str) -> list[str]:
    """Return the names whose current content is complete on a machine."""
    return [
        task.name
        for task in world.node(machine).services.store_lister.list_tasks()
        if task.complete
    ]


def list_states(world: SimCluster, machine: str, cid: str = "latest") -> list[str]:
    """Return the states of a name's references on a machine, newest first."""
    catalog = world.node(machine).services.store.catalog
    return [item.state for item in catalog.get_references(derive_task_id(cid, ""))]


def get_current(world: SimCluster, machine: str, cid: str, tag: str = "") -> Reference:
    current = world.node(machine).services.store.catalog.find_current(derive_task_id(cid, tag))
    assert current is not None
    return current


def get_content_path(world: SimCluster, machine: str, cid: str, tag: str = "") -> PurePath:
    store = world.node(machine).services.store
    blob = store.catalog.get_blob(get_current(world, machine, cid, tag).blob_id)
    return store.files.get_path(blob.location.file_number)


def flip_bit(world: SimCluster, machine: str, cid: str, offset: int, tag: str = "") -> None:
    """Corrupt a machine's copy without its node noticing."""
    world.machines[machine].disk.flip_bit(get_content_path(world, machine, cid, tag), offset)


async def download_first_piece(world: SimCluster, machine: str, cid: str) -> None:
    """Leave a machine with a partial copy that nothing uses."""
    await world.read_ranges(machine, cid, [(0.0, 1)])
    await trio.sleep(15.0)  # The download lingers for further reads.


def sign_next_version(
    world: SimCluster, machine: str, signed: SignedManifest, cid: str
) -> SignedManifest:
    """Sign the manifest with which a machine would publish the content of `signed` as `cid`."""
    generation = signed.manifest.generation + 1
    task_id = derive_task_id(cid, "")
    manifest = replace(signed.manifest, cid=cid, task_id=task_id, generation=generation)
    return sign_manifest(manifest, world.machines[machine].identity)


async def request_copy(
    world: SimCluster, sender: str, receiver: str, signed: SignedManifest, mode: ReplicationMode
) -> CopyProgress:
    """Send one `ReplicateRequest`, and return the receiver's answer."""
    request = ReplicateRequest(manifests=(signed.signed,), mode=mode, wait=True)
    transport, node = world.node(sender).services.transport, world.node(receiver).node_id
    response = await transport.request(node, request, ReplicateResponse, 5.0)
    return response.copies[0]
