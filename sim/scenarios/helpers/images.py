"""Push OCI images as the registry does, and check that they keep their layers."""

import json

import trio

from gossipcache.model.results import ImportResult
from gossipcache.node.names.sweeper import GRACE_PERIOD_S
from gossipcache.protocol.index import compute_sha256_cid, decode_index
from gossipcache.requests import ImportRequest
from gossipcache.system.filesystem import BytesFile
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.faults import ClockStepForward
from sim.harness.scenario import ScenarioContext

CLOCK_SYNC_DURATION_S = 5.0


async def skip_grace_period(ctx: ScenarioContext) -> None:
    """Advance every clock until all members are old. Simulating that hour would take too long."""
    for name in ctx.cluster.running_names():
        step = ClockStepForward(node=name, by_s=GRACE_PERIOD_S + 60, for_s=GRACE_PERIOD_S)
        await ctx.faults.inject(step)
    await trio.sleep(CLOCK_SYNC_DURATION_S)


async def push_image(cluster: SimCluster, node: SimNode, cid: str, members: list[bytes]) -> None:
    """Upload the members that do not exist, and then an OCI manifest that lists them."""
    layers = [{"digest": compute_sha256_cid(member)} for member in members]
    document = json.dumps({"layers": layers, "annotations": {"name": cid}}).encode()

    async def import_bytes(request: ImportRequest, content: bytes) -> ImportResult:
        assert request.cid is not None
        with cluster.oracle.track_mutation(cluster.oracle.begin_import((request.cid, ""), content)):
            return await node.import_file(request, BytesFile(content))

    for member in members:
        digest = compute_sha256_cid(member)
        record = cluster.find_newest_record(digest)
        if record is None or record.manifest is None:
            await import_bytes(ImportRequest(None, digest, retention="indexed"), member)
    async with node.services.indexes.keep_members(document) as size:
        await import_bytes(ImportRequest(None, cid, replace=True, indexed_size=size), document)


def check_members_exist(cluster: SimCluster, only: str | None = None) -> None:
    """Report each live index, or the one named `only`, that has lost a member."""
    for (cid, _), history in list(cluster.oracle.model.histories.items()):
        record = cluster.find_newest_record(cid) if only in (None, cid) else None
        if record is None or record.manifest is None or record.manifest.manifest.kind != "index":
            continue
        document = history.collect_contents()[record.manifest.manifest.digest]
        for digest in decode_index(document).leaves:
            member = cluster.find_newest_record(digest)
            if member is None or member.manifest is None:
                cluster.report_violation(f"a member of the live index {cid!r} was swept")
