"""A node's Prometheus metrics, from which `docs/reference/metrics.md` is generated.

`prometheus_client` is slow to load, so the CLI and the library must not import this module.
"""

from collections import deque
from collections.abc import Iterator
from functools import partial

import trio
from prometheus_client import (
    PROCESS_COLLECTOR,
    CollectorRegistry,
    Counter,
    Gauge,
    Histogram,
    Info,
    Metric,
)
from prometheus_client.exposition import choose_encoder
from prometheus_client.registry import Collector

NAMESPACE = "gossipcache"
HISTOGRAM_BOUNDS_S = (0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1, 3, 10, 30, 100, 300, 1000)
TRAFFIC_INTERVAL_S = 5
TRAFFIC_INTERVALS = 60


class TrafficHistory:
    """The bytes transferred in each recent interval. It needs no timer, so idling costs nothing."""

    def __init__(self) -> None:
        self._counts = deque([0], maxlen=TRAFFIC_INTERVALS + 1)
        self._interval = 0

    def add(self, size_bytes: int) -> None:
        self._advance()
        self._counts[0] += size_bytes

    def list_rates(self) -> tuple[int, ...]:
        """Return the bytes per second of each past interval, newest first, less trailing zeros."""
        self._advance()
        rates = [count // TRAFFIC_INTERVAL_S for count in self._counts][1:]
        while rates and not rates[-1]:
            rates.pop()
        return tuple(rates)

    def _advance(self) -> None:
        interval = int(trio.current_time() // TRAFFIC_INTERVAL_S)
        self._counts.extendleft([0] * min(interval - self._interval, TRAFFIC_INTERVALS + 1))
        self._interval = interval


class Metrics(Collector):
    """A node's metrics. Each node has its own registry, because a process may run several.

    Series with known labels are created here. That keeps the lookup off hot paths, and Prometheus
    misses the first increment of a series that it has not yet seen at 0.
    """

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.sent, self.received = TrafficHistory(), TrafficHistory()
        """The content that this node has exchanged with other nodes."""
        counter = partial(Counter, namespace=NAMESPACE, registry=self.registry)
        gauge = partial(Gauge, namespace=NAMESPACE, registry=self.registry)
        info = partial(Info, namespace=NAMESPACE, registry=self.registry)
        histogram = partial(
            Histogram, namespace=NAMESPACE, registry=self.registry, buckets=HISTOGRAM_BOUNDS_S
        )

        # Node
        self.build_info = info("build", "The gossipcache version, as a label.")
        self.node_info = info(
            "node", "The node's id (node), name, zone and comma-separated roles, as labels."
        )
        self.command_duration_seconds = histogram(
            "command_duration_seconds",
            "Duration of commands such as import, export and delete. The result is ok or an error"
            " code.",
            ["command", "result"],
        )
        command_failures = counter(
            "command_failures",
            "Commands that failed because a disk or quota was full (no_space), or because every"
            " copy was unreachable or corrupt (unavailable).",
            ["cause"],
        )
        self.command_no_space_errors = command_failures.labels("no_space")
        self.command_unavailable_errors = command_failures.labels("unavailable")
        self.requests_waiting = gauge(
            "requests_waiting", "Requests of local clients and of the gateway waiting in the queue."
        )
        self.first_byte_seconds = histogram(
            "first_byte_seconds", "Time to first byte of streaming reads, such as gateway requests."
        )
        self.event_loop_lag_seconds = histogram(
            "event_loop_lag_seconds",
            "Event loop scheduling delay, during which all of the node's work is blocked.",
        )
        background_errors = counter(
            "background_errors",
            "Failures of background work and of handlers of other nodes' requests. The cause is"
            " system, such as a full disk, or internal, which indicates a bug.",
            ["cause"],
        )
        self.background_system_errors = background_errors.labels("system")
        self.background_internal_errors = background_errors.labels("internal")

        # Store
        self.store_used_bytes = gauge("store_used_bytes", "Disk space used by the store.")
        self.store_quota_bytes = gauge("store_quota_bytes", "Disk space that the store may use.")
        self.disk_free_bytes = gauge("disk_free_bytes", "Free space on the store's file system.")
        self.entries = gauge("entries", "Entries in the store.")
        self.entries_under_replicated = gauge(
            "entries_under_replicated",
            "Entries with fewer complete copies than requested with import --copies. Only one of"
            " the nodes that store an entry counts it, and not while a holder is within its grace"
            " period.",
        )
        self.entries_without_copy = gauge(
            "entries_without_copy",
            "Entries of which no online node has a complete copy, except those that are only"
            " cached or mirrored. Only one scheduler counts each.",
        )
        self.pieces_corrupt = counter(
            "pieces_corrupt", "Stored pieces that failed verification when read from disk."
        )

        # Membership
        self.members = gauge(
            "members", "Cluster members known to this node, including itself.", ["state"]
        )
        self.datagram_sent_bytes = counter("datagram_sent_bytes", "Bytes sent in datagrams.")
        self.datagrams_received = counter("datagrams_received", "Datagrams received.")
        gossip_dropped = counter(
            "gossip_dropped",
            "Datagrams that were dropped (socket_error, undecryptable, malformed, other_cluster),"
            " and member records that were (rate_limited, unauthorized, member_limit).",
            ["reason"],
        )
        self.datagram_errors = gossip_dropped.labels("socket_error")
        self.datagram_decrypt_failures = gossip_dropped.labels("undecryptable")
        self.datagrams_malformed = gossip_dropped.labels("malformed")
        self.gossip_cluster_mismatches = gossip_dropped.labels("other_cluster")
        self.gossip_rate_limited = gossip_dropped.labels("rate_limited")
        self.members_unauthorized = gossip_dropped.labels("unauthorized")
        self.members_over_limit = gossip_dropped.labels("member_limit")
        self.gossip_refutations = counter(
            "gossip_refutations", "Times this node refuted a claim that it had failed."
        )
        member_syncs = counter(
            "member_syncs", "Push/pull exchanges of the member list (ok or failed).", ["result"]
        )
        self.member_sync_successes = member_syncs.labels("ok")
        self.member_sync_failures = member_syncs.labels("failed")
        invalid_signatures = counter(
            "invalid_signatures",
            "Messages with an invalid signature (gossip, policy or announcement).",
            ["message"],
        )
        self.gossip_invalid_signatures = invalid_signatures.labels("gossip")
        self.policy_invalid_signatures = invalid_signatures.labels("policy")
        self.announcement_invalid_signatures = invalid_signatures.labels("announcement")

        # Connections
        self.connections_opened = counter(
            "connections_opened", "Connections that completed mutual authentication."
        )
        self.handshake_failures = counter(
            "handshake_failures", "Failed handshakes, by error code.", ["error"]
        )
        self.connections_rejected = counter(
            "connections_rejected",
            "Connections closed because authentication timed out (timeout), too many handshakes"
            " were pending (handshake_limit), or the remote side violated the framing rules.",
            ["reason"],
        )
        self.connections_dropped = counter(
            "connections_dropped",
            "Connections closed because the remote node lost its roles (revoked), to stay within"
            " the connection limit (evicted), or by an error (its code).",
            ["reason"],
        )
        self.rpc_messages_dropped = counter(
            "rpc_messages_dropped",
            "RPC messages dropped: rate_limited (too many invalid signatures),"
            " notification_queue_full, send_queue_full (the remote node is not reading), busy,"
            " malformed or late_response.",
            ["reason"],
        )

        # Records
        self.records_degraded = gauge(
            "records_degraded", "1 if this scheduler knows of records without a quorum, or else 0."
        )
        self.records_epoch = gauge(
            "records_epoch", "The epoch of the records, which 'cluster forget' may advance."
        )
        self.write_conflicts = counter(
            "write_conflicts", "Provisional writes that were kept under a conflict tag."
        )
        self.record_journal_failures = counter(
            "record_journal_failures", "Failed writes to the record journal."
        )
        self.leased_lookups = counter(
            "leased_lookups", "Names and paths that a read lease resolved without the network."
        )
        read_lease_recalls = counter(
            "read_lease_recalls",
            "Read leases that this scheduler ended before a write. The holder confirmed that"
            " (returned), or the write waited until the lease expired (waited_out).",
            ["result"],
        )
        self.read_leases_returned = read_lease_recalls.labels("returned")
        self.read_leases_waited_out = read_lease_recalls.labels("waited_out")

        # Transfers
        self.downloads = gauge("downloads", "Downloads in progress.")
        self.uploads = gauge("uploads", "Piece uploads in progress.")
        self.uploads_waiting = gauge("uploads_waiting", "Piece uploads waiting in the queue.")
        sent_bytes = counter(
            "sent_bytes",
            "Content sent to other nodes. The kind is piece, or inline for small files.",
            ["kind"],
        )
        self.piece_sent_bytes = sent_bytes.labels("piece")
        self.inline_sent_bytes = sent_bytes.labels("inline")
        received_bytes = counter(
            "received_bytes", "Verified content from other nodes (piece or inline).", ["kind"]
        )
        self.piece_received_bytes = received_bytes.labels("piece")
        self.inline_received_bytes = received_bytes.labels("inline")
        self.wire_sent_bytes = counter(
            "wire_sent_bytes", "Pieces sent to other nodes, by their size after compression."
        )
        self.wire_received_bytes = counter(
            "wire_received_bytes",
            "Pieces from other nodes, by their size after compression, including discarded ones.",
        )
        self.pieces_received = counter("pieces_received", "Pieces received and verified.")
        content_rejected = counter(
            "content_rejected",
            "Received pieces and small files that failed verification (piece or inline).",
            ["kind"],
        )
        self.pieces_rejected = content_rejected.labels("piece")
        self.inline_files_rejected = content_rejected.labels("inline")
        self.parents_dropped = counter(
            "parents_dropped", "Parents dropped from a download because of a fault."
        )
        upload_failures = counter(
            "upload_failures",
            "Uploads that failed because the other node violated the protocol (protocol), or the"
            " content could not be read (read).",
            ["cause"],
        )
        self.piece_protocol_errors = upload_failures.labels("protocol")
        self.piece_read_errors = upload_failures.labels("read")
        self.replication_failures = counter(
            "replication_failures", "Copies that this node was asked for but could not download."
        )
        self.patches_created = counter("patches_created", "Patches that this node created.")
        patch_bytes = counter(
            "patch_bytes",
            "The part of the received bytes that were patches (received), and the content that"
            " they replaced (rebuilt).",
            ["kind"],
        )
        self.patch_received_bytes = patch_bytes.labels("received")
        self.patch_rebuilt_bytes = patch_bytes.labels("rebuilt")
        self.patch_failures = counter(
            "patch_failures",
            "Downloads that fell back to whole pieces, because a patch was unavailable or invalid.",
            ["cause"],
        )

        # Mirrors
        self.mirror_downloads = counter(
            "mirror_downloads",
            "Downloads from a mirror of a hub, oci or s3 origin. The result is miss if this node"
            " fetched content from the origin, or else hit.",
            ["origin", "result"],
        )
        self.mirror_sent_bytes = counter(
            "mirror_sent_bytes",
            "Bytes that a mirror sent to its clients. The source is local, peer or origin.",
            ["origin", "source"],
        )
        self.mirror_origin_bytes = counter(
            "mirror_origin_bytes", "Bytes that this node fetched from an origin.", ["origin"]
        )

    def collect(self) -> Iterator[Metric]:
        """Yield the metric families without their `_created` series."""
        # `disable_created_metrics` would also affect a program that embeds the node.
        for family in self.registry.collect():
            family.samples = [item for item in family.samples if not item.name.endswith("_created")]
            yield family

    def render(self, accept: str) -> tuple[bytes, str]:
        """Return the body and the content type of `/metrics`, given the request's Accept header."""
        page = CollectorRegistry()
        page.register(self)
        page.register(PROCESS_COLLECTOR)
        encode, content_type = choose_encoder(accept)
        return encode(page), content_type

    def value(self, name: str, /, **labels: str) -> int:
        """Return the total of the counter attribute `name`, over the series that have `labels`."""
        (family,) = getattr(self, name).collect()
        total = 0
        for sample in family.samples:
            if sample.name.endswith("_total") and labels.items() <= sample.labels.items():
                total += int(sample.value)
        return total

    def snapshot(self) -> dict[str, int]:
        """Return all counters, keyed by their short name and label values joined with `_`."""
        counters = {}
        for family in self.collect():
            if family.type != "counter":
                continue
            name = family.name.removeprefix(f"{NAMESPACE}_")
            for sample in family.samples:
                counters["_".join((name, *sample.labels.values()))] = int(sample.value)
        return counters
