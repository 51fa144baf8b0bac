"""Give each host of one `send` the files that it lacks. This runs on the machine of the source."""

import dataclasses
import math
import socket
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from itertools import count

import trio
from msgspec.structs import replace

from gossipcache.errors import SourceChanged
from gossipcache.protocol.listing import encode_listing
from gossipcache.sending.external_file import ExternalFile
from gossipcache.sending.sender.link import HostLink
from gossipcache.sending.sender.parts import Demand, PartList, PublishedBlob
from gossipcache.sending.sender.plan import plan_transfer
from gossipcache.sending.sender.source import Source
from gossipcache.sending.sender.stream import StreamSender
from gossipcache.ssh.messages.common import Done, make_unexpected_error
from gossipcache.ssh.messages.send import (
    Feed,
    FeedOptions,
    Found,
    Offer,
    Ping,
    Prepare,
    Ready,
    Receiving,
    Report,
    Reusable,
    Start,
)
lazy from gossipcache.sending.sender.cluster import TemporaryCluster, run_temporary_cluster

CHANGE_POLL_INTERVAL_S = 0.5
MIN_DISTANT_RTT_S = 0.02
MAX_PINGS = 8


@dataclasses.dataclass
class _Attempt:
    """One login on a host, from the moment at which we know what it lacks."""

    host_index: int
    link: HostLink
    plan: Prepare
    stream: StreamSender
    demand: Demand
    joined: trio.Event = dataclasses.field(default_factory=trio.Event)


@asynccontextmanager
async def open_feeder(
    source: Source, options: FeedOptions, reserved_port: socket.socket
) -> AsyncIterator[LocalFeeder]:
    """Provide a feeder. `reserved_port` holds the port of the tunnel until its node starts."""
    try:
        async with trio.open_nursery() as nursery:
            yield LocalFeeder(source, options, reserved_port, nursery)
            nursery.cancel_scope.cancel()
    finally:
        source.close()


@dataclass(eq=False)
class LocalFeeder:
    """A `Feeder` that starts a node only if some host lacks more than its stream carries."""

    source: Source
    options: FeedOptions
    reserved_port: socket.socket
    nursery: trio.Nursery

    def __post_init__(self) -> None:
        self.listing = self.source.listing
        self.compressed_listing = zlib.compress(encode_listing(self.source.listing), level=1)
        self._attempts: dict[int, _Attempt] = {}
        self._source_lock = trio.Lock()
        self._parts = PartList(self.source, self._publish)
        self._cluster_lock = trio.Lock()
        self._cluster: TemporaryCluster | None = None

    async def feed(self, request: Feed, link: HostLink) -> None:
        attempt = self._attempts[request.login] = await self._prepare(request, link)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_content, attempt)
            nursery.start_soon(self._read_answers, attempt)
            nursery.start_soon(self._watch_parts, attempt)

    async def should_retry(self, login: int, *, is_outage: bool) -> bool:
        attempt = self._attempts.pop(login, None)
        if attempt is None:
            return False
        if await trio.to_thread.run_sync(self._has_lost_file, attempt):
            return True
        if not is_outage:
            await self._release_files(attempt)
        return False

    async def _release_files(self, attempt: _Attempt) -> None:
        await trio.to_thread.run_sync(self.source.open_files.release_host, attempt.host_index)

    async def build_report(self) -> Report:
        source, cluster = self.source, self._cluster
        unreadable = source.unreadable.items()
        return Report(
            changed=tuple(sorted(source.changed)),
            unreadable={
                path: (error.errno or 0, str(error.strerror)) for path, error in unreadable
            },
            swarm_bytes=0 if cluster is None else cluster.count_sent_bytes(),
            swarm_wire_bytes=0 if cluster is None else cluster.count_wire_bytes(),
        )

    async def _prepare(self, request: Feed, link: HostLink) -> _Attempt:
        """Tell a host what becomes of each file."""
        source, options, inventory = self.source, self.options, request.inventory
        probe_distance = partial(trio.from_thread.run, _probe_distance, link)
        async with self._source_lock:  # Hosts mostly need the digests of the same files.
            plan = await trio.to_thread.run_sync(
                plan_transfer, source, request, options, probe_distance
            )
        await link.send(plan)
        originals = (position for position in plan.kept if position not in inventory.uncopyable)
        kept = {inventory.digests[position]: position for position in originals}
        stream_options = options if inventory.has_zstandard else replace(options, compression=False)
        stream = StreamSender(source, link, request.host_index, plan, kept, stream_options)
        lacking = () if inventory.is_preview else set(plan.needed).difference(plan.streamed)
        served = {} if options.is_relayed else kept  # Such a source may not read a host's files.
        demand = Demand(source, lacking, served, is_short_of_space=plan.is_short_of_space)
        demand.present.update(kept)
        return _Attempt(request.host_index, link, plan, stream, demand)

    async def _send_content(self, attempt: _Attempt) -> None:
        """Send a host its stream, offer it the parts that it lacks, and ask it to serve others."""
        demand, link = attempt.demand, attempt.link
        if attempt.plan.streamed:
            await attempt.stream.run()
        is_started = not demand.is_met
        if is_started:
            await link.send(Start())  # It loads its node while we load ours.
        for index in count():
            part = await self._parts.provide_part(index, demand)
            for message in demand.plan_messages(part):
                if not is_started:
                    is_started = True
                    await link.send(Start())
                await attempt.joined.wait()
                if isinstance(message, Offer) and demand.is_met:
                    await self._send_last_offer(attempt, message)
                else:
                    await link.send(message)

    async def _send_last_offer(self, attempt: _Attempt, offer: Offer) -> None:
        """Raise `SourceChanged` instead if the host would then remove its files in vain."""
        may_remove = self.options.remove_first and attempt.plan.is_short_of_space
        if may_remove and await trio.to_thread.run_sync(self._has_lost_file, attempt):
            raise SourceChanged("cannot send a file: it has changed")
        shortfall = await trio.to_thread.run_sync(self.source.record_shortfall, ())
        await attempt.link.send(replace(offer, shortfall=shortfall))

    def _has_lost_file(self, attempt: _Attempt) -> bool:
        # A stream skips such files itself. Counting them would repeat another failure for ever.
        in_parts = set(attempt.plan.needed).difference(attempt.plan.streamed)
        is_complete = all(map(self.source.is_available, in_parts))
        attempt.demand.confirm_parts()
        return attempt.demand.has_lost_part() or not is_complete

    async def _read_answers(self, attempt: _Attempt) -> None:
        while True:
            match await attempt.link.receive():
                case Ready(public_key) if not attempt.joined.is_set():
                    cluster = await self._start_cluster()
                    await attempt.link.send(cluster.admit(public_key))
                    attempt.joined.set()
                case Reusable() as reusable:
                    attempt.stream.on_reusable(reusable)
                case Found() as answer:
                    attempt.stream.on_found(answer)
                case Receiving() as report:
                    attempt.stream.on_receiving(report)
                case Done():
                    await self._release_files(attempt)
                case other:
                    raise make_unexpected_error(other)

    async def _watch_parts(self, attempt: _Attempt) -> None:
        """Raise `SourceChanged` once a part is lost, which the host would take long to find out."""
        while True:
            if attempt.demand.has_lost_part():
                raise SourceChanged("cannot send a file: it has changed or is unreadable")
            await trio.sleep(CHANGE_POLL_INTERVAL_S)

    async def _publish(self, content: ExternalFile) -> PublishedBlob:
        cluster = await self._start_cluster()
        return await cluster.publish(content)

    async def _start_cluster(self) -> TemporaryCluster:
        async def run_cluster(task_status: trio.TaskStatus[None]) -> None:
            # The import takes most of a second, during which we must keep sending heartbeats.
            await trio.to_thread.run_sync(import_module, "gossipcache.sending.sender.cluster")
            port = self.reserved_port.getsockname()[1]
            self.reserved_port.close()
            async with run_temporary_cluster(port, self.options) as self._cluster:
                task_status.started()
                await trio.sleep_forever()

        async with self._cluster_lock:
            if self._cluster is None:
                # Other hosts need the cluster, even if the one that has asked for it fails.
                with trio.CancelScope(shield=True):
                    await self.nursery.start(run_cluster)
        assert self._cluster is not None
        return self._cluster


async def _probe_distance(link: HostLink) -> bool:
    """Return whether the round trip is long. A busy machine is slow too, but not steadily so."""
    previous_s = math.inf
    for _ in range(MAX_PINGS):
        started_at = trio.current_time()
        await link.send(Ping())
        await link.receive()
        round_trip_s = trio.current_time() - started_at
        if round_trip_s < MIN_DISTANT_RTT_S:
            return False
        if math.isclose(round_trip_s, previous_s, rel_tol=0.05):
            break
        previous_s = round_trip_s
    return True
