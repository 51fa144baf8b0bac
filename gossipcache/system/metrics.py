"""Metric definitions and the in-memory registry of their values.

`METRICS` is the single source for the Prometheus endpoint (`daemon/prometheus.py`) and for
`docs/reference/metrics.md`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from dataclasses import dataclass, field
from typing import Literal

import trio

METRIC_PREFIX = "gossipcache_"
HISTOGRAM_BOUNDS_S = (
    0.001,
    0.003,
    0.01,
    0.03,
    0.1,
    0.3,
    1.0,
    3.0,
    10.0,
    30.0,
    100.0,
    300.0,
    1000.0,
)
"""The bucket upper bounds that all histograms use."""
TRAFFIC_INTERVAL_S = 5
TRAFFIC_INTERVALS = 60

SeriesKey = tuple[str, ...]
"""A metric name followed by its label values."""


@dataclass(frozen=True, slots=True)
class MetricDefinition:
    """The type, name, help text and labels of a metric. Names end with the unit, if any."""

    kind: Literal["counter", "gauge", "histogram"]
    name: str
    """The short name used in code, without the prefix or the `_total` suffix."""
    help: str
    labels: tuple[str, ...] = ()

    @property
    def full_name(self) -> str:
        """The name exported to Prometheus."""
        return f"{METRIC_PREFIX}{self.name}{'_total' if self.kind == 'counter' else ''}"


_MIRROR_METRICS: tuple[tuple[Literal["counter", "gauge"], str, str], ...] = (
    ("counter", "hits", "Downloads from a mirror that this node served without the origin."),
    ("counter", "misses", "Downloads for which this node fetched content from the origin."),
    ("counter", "sent_bytes", "Bytes that a mirror sent to its clients."),
    (
        "counter",
        "peer_bytes",
        "The part of those bytes that this node first had to download from others.",
    ),
    ("counter", "origin_bytes", "Bytes that this node fetched from the origin."),
    ("gauge", "saved_bytes", "Bytes sent to clients, less those fetched. Sum it over all nodes."),
)

METRICS = (
    # Node
    MetricDefinition("gauge", "build_info", "The gossipcache version. Always 1.", ("version",)),
    MetricDefinition(
        "gauge",
        "node_info",
        "The node's id, name, zone and comma-separated roles. Always 1.",
        ("node", "name", "zone", "roles"),
    ),
    MetricDefinition(
        "histogram",
        "command_duration_seconds",
        "Duration of commands such as import, export, stat, delete and push. The result label is "
        "ok or an error code.",
        ("command", "result"),
    ),
    MetricDefinition(
        "counter",
        "command_no_space_errors",
        "Commands that failed because a disk or quota was full.",
    ),
    MetricDefinition(
        "counter",
        "command_unavailable_errors",
        "Commands that failed because every copy of the content was unreachable or corrupt.",
    ),
    MetricDefinition(
        "histogram",
        "first_byte_seconds",
        "Time to first byte for streaming reads, such as gateway requests.",
    ),
    MetricDefinition(
        "histogram",
        "event_loop_lag_seconds",
        "Event loop scheduling delay, during which all of the node's work is blocked.",
    ),
    MetricDefinition(
        "counter",
        "background_errors",
        "Background task failures caused by an OS error, a full disk or denied permission.",
    ),
    MetricDefinition(
        "counter",
        "background_internal_errors",
        "Background task failures caused by an unexpected exception, which indicates a bug.",
    ),
    # Store
    MetricDefinition("gauge", "store_used_bytes", "Disk space used by the store."),
    MetricDefinition("gauge", "store_quota_bytes", "Maximum disk space that the store may use."),
    MetricDefinition("gauge", "disk_free_bytes", "Free space on the store's file system."),
    MetricDefinition(
        "gauge", "tasks", "Entries in the store, by state (complete or partial).", ("state",)
    ),
    MetricDefinition(
        "gauge",
        "tasks_under_replicated",
        "Entries with fewer complete copies than requested with import --copies. Only one of the "
        "nodes that store an entry counts it, and not while a holder is within its grace period.",
    ),
    MetricDefinition(
        "counter", "pieces_corrupt", "Stored pieces that failed verification when read from disk."
    ),
    # Membership
    MetricDefinition(
        "gauge",
        "members",
        "Cluster members known to this node, including itself, by state.",
        ("state",),
    ),
    MetricDefinition("counter", "datagrams_sent", "Datagrams sent to other schedulers."),
    MetricDefinition("counter", "datagram_sent_bytes", "Bytes sent in datagrams."),
    MetricDefinition("counter", "datagrams_received", "Datagrams received."),
    MetricDefinition(
        "counter",
        "datagram_decrypt_failures",
        "Datagrams dropped because they were tampered with, replayed or encrypted for another "
        "node.",
    ),
    MetricDefinition(
        "counter",
        "datagrams_malformed",
        "Datagrams dropped because they were oversized or could not be decoded.",
    ),
    MetricDefinition(
        "counter", "datagram_errors", "Socket errors while sending or receiving datagrams."
    ),
    MetricDefinition(
        "counter", "gossip_cluster_mismatches", "Gossip messages received from a different cluster."
    ),
    MetricDefinition(
        "counter",
        "gossip_invalid_signatures",
        "Member records and accusations with an invalid signature.",
    ),
    MetricDefinition(
        "counter",
        "gossip_rate_limited",
        "Member records and accusations dropped without verification because their sender sent too"
        " many invalid signatures.",
    ),
    MetricDefinition(
        "counter", "gossip_refutations", "Times this node refuted a claim that it had failed."
    ),
    MetricDefinition(
        "counter",
        "gossip_incarnations_exhausted",
        "Times this node could not refute a claim because its incarnation number was at the "
        "maximum.",
    ),
    MetricDefinition(
        "counter",
        "members_unauthorized",
        "Member records rejected because the node was never admitted or has been revoked.",
    ),
    MetricDefinition("counter", "members_revoked", "Members removed because they were revoked."),
    MetricDefinition(
        "counter", "members_over_limit", "Members rejected because the member list was full."
    ),
    MetricDefinition(
        "counter",
        "enrollments_accepted",
        "Nodes that this scheduler admitted with an invite token.",
    ),
    MetricDefinition(
        "counter", "enrollments_rejected", "Requests to join that this scheduler rejected."
    ),
    MetricDefinition(
        "counter", "policy_updates", "Cluster policy updates (settings and revocations) applied."
    ),
    MetricDefinition(
        "counter",
        "policy_invalid_signatures",
        "Cluster policy updates rejected because of an invalid signature.",
    ),
    MetricDefinition(
        "counter", "member_syncs", "Completed push/pull exchanges of the member list."
    ),
    MetricDefinition(
        "counter", "member_sync_failures", "Failed push/pull exchanges of the member list."
    ),
    # Connections
    MetricDefinition(
        "counter", "connections_opened", "Connections that completed mutual authentication."
    ),
    MetricDefinition(
        "counter",
        "reverse_dials",
        "Connections that a firewalled node opened to this node on request, because it could not "
        "be reached directly.",
    ),
    MetricDefinition(
        "counter", "connection_errors", "Connections closed by an error, by error code.", ("error",)
    ),
    MetricDefinition(
        "counter",
        "connections_revoked",
        "Connections closed because the remote node's roles were revoked.",
    ),
    MetricDefinition(
        "counter",
        "connection_address_changes",
        "Connections closed because a host's IP address changed.",
    ),
    MetricDefinition(
        "counter",
        "connection_keepalive_timeouts",
        "Connections closed because the remote node stopped responding.",
    ),
    MetricDefinition(
        "counter", "handshake_failures", "Failed handshakes, by error code.", ("error",)
    ),
    MetricDefinition(
        "counter",
        "connections_rejected",
        "Connections closed because authentication timed out (timeout), too many handshakes were "
        "pending (handshake_limit), or the remote side violated the framing rules (other reasons).",
        ("reason",),
    ),
    MetricDefinition(
        "counter", "connections_evicted", "Connections closed to stay within the connection limit."
    ),
    MetricDefinition(
        "counter",
        "connections_throttled",
        "Times that reading from a connection was delayed by a rate limit.",
    ),
    MetricDefinition(
        "counter", "websocket_errors", "Connections that violated the WebSocket protocol."
    ),
    MetricDefinition(
        "counter",
        "rpc_messages_dropped",
        "RPC messages dropped, by reason: rate_limited (too many invalid signatures), "
        "notification_queue_full, send_queue_full (the remote node is not reading), busy, "
        "malformed or late_response.",
        ("reason",),
    ),
    MetricDefinition(
        "counter",
        "rpc_handler_errors",
        "Requests and notifications whose handler raised an exception.",
    ),
    # Records
    MetricDefinition("gauge", "records", "Records stored by this scheduler."),
    MetricDefinition(
        "gauge",
        "records_degraded",
        "1 if this scheduler knows of records without a quorum, or else 0.",
    ),
    MetricDefinition(
        "gauge", "records_epoch", "The epoch of the records, which 'cluster forget' may advance."
    ),
    MetricDefinition("counter", "degraded_reads", "Records that were read without a quorum."),
    MetricDefinition("counter", "provisional_writes", "Imports that no quorum could confirm."),
    MetricDefinition(
        "counter", "write_conflicts", "Provisional writes that were kept under a conflict tag."
    ),
    MetricDefinition(
        "counter",
        "scheduler_requests_failed",
        "Record requests to another scheduler that got no response.",
    ),
    MetricDefinition(
        "counter",
        "record_journal_corruptions",
        "Times the record journal was found corrupt at startup.",
    ),
    MetricDefinition("counter", "record_journal_failures", "Failed writes to the record journal."),
    MetricDefinition(
        "counter",
        "record_replays_failed",
        "Failed attempts to write a provisional or lost manifest to its record.",
    ),
    MetricDefinition(
        "counter",
        "deletions_restored",
        "Deletions that this node republished after all of their record replicas had lost them.",
    ),
    MetricDefinition(
        "counter",
        "announcement_invalid_signatures",
        "Announcements with an invalid or misused signature.",
    ),
    MetricDefinition(
        "counter",
        "assignments_undelivered",
        "Parent assignments that could not be delivered to the downloading node.",
    ),
    # Replication
    MetricDefinition(
        "counter",
        "replication_failures",
        "Copies that this node was asked to store but could not download.",
    ),
    MetricDefinition(
        "counter",
        "storage_proof_failures",
        "Times another node failed to prove that it stores a copy it had announced.",
    ),
    MetricDefinition(
        "counter", "replication_check_failures", "Failed checks of an entry's copy count."
    ),
    # Transfers
    MetricDefinition("gauge", "downloads", "Downloads in progress."),
    MetricDefinition("gauge", "uploads", "Piece uploads in progress."),
    MetricDefinition("gauge", "uploads_waiting", "Piece uploads waiting in the queue."),
    MetricDefinition("counter", "pieces_received", "Pieces received and verified."),
    MetricDefinition("counter", "piece_received_bytes", "Bytes received in verified pieces."),
    MetricDefinition("counter", "patches_created", "Patches that imports on this node created."),
    MetricDefinition(
        "counter", "patch_received_bytes", "The part of the received bytes that were patches."
    ),
    MetricDefinition(
        "counter",
        "patch_rebuilt_bytes",
        "Bytes that were rebuilt from patches and an older version instead of being downloaded.",
    ),
    MetricDefinition(
        "counter",
        "patch_failures",
        "Downloads that fell back to whole pieces, because a patch was unavailable or invalid.",
        ("cause",),
    ),
    MetricDefinition("counter", "pieces_rejected", "Received pieces that failed verification."),
    MetricDefinition(
        "counter",
        "inline_files_received",
        "Small files received inline in a response and verified.",
    ),
    MetricDefinition("counter", "inline_received_bytes", "Bytes of small files received inline."),
    MetricDefinition(
        "counter", "inline_files_rejected", "Small files received inline that failed verification."
    ),
    MetricDefinition(
        "counter", "download_sync_failures", "Completed downloads that could not be synced to disk."
    ),
    MetricDefinition(
        "counter", "parents_dropped", "Parents dropped from a download because of a fault."
    ),
    MetricDefinition(
        "counter",
        "piece_channels",
        "Piece channels opened by other nodes to download from this one.",
    ),
    MetricDefinition(
        "counter", "piece_channels_refused", "Piece channels refused because this node was busy."
    ),
    MetricDefinition(
        "counter",
        "piece_channels_evicted",
        "Piece channels closed to free capacity. Nodes with many open channels are evicted first.",
    ),
    MetricDefinition("counter", "pieces_sent", "Pieces sent."),
    MetricDefinition("counter", "piece_sent_bytes", "Bytes sent in pieces."),
    MetricDefinition("counter", "inline_files_sent", "Small files sent inline in a response."),
    MetricDefinition("counter", "inline_sent_bytes", "Bytes of small files sent inline."),
    MetricDefinition("counter", "piece_protocol_errors", "Protocol violations on piece channels."),
    MetricDefinition(
        "counter", "piece_read_errors", "Pieces that could not be sent because of a read error."
    ),
    MetricDefinition(
        "counter", "piece_tasks_refused", "Requests for entries that this node does not serve."
    ),
    # Gateways
    MetricDefinition(
        "counter",
        "members_swept",
        "Model files and image layers deleted as unused.",
    ),
    # Mirrors
    *(
        MetricDefinition(
            kind, f"mirror_{name}", f"{text} The origin is hub, oci or s3.", ("origin",)
        )
        for kind, name, text in _MIRROR_METRICS
    ),
)


@dataclass(slots=True)
class Histogram:
    """Non-cumulative bucket counts for one series. The last bucket is +Inf."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(HISTOGRAM_BOUNDS_S) + 1))
    sum_s: float = 0.0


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


class Metrics:
    """A node's metric values. Pass labels in the order in which `METRICS` declares them."""

    def __init__(self) -> None:
        self.counters: dict[SeriesKey, int] = {}
        self.gauges: dict[SeriesKey, float] = {}
        self.histograms: dict[SeriesKey, Histogram] = {}
        self.sent, self.received = TrafficHistory(), TrafficHistory()
        """The content that this node has exchanged with other nodes."""

    def count(self, name: str, amount: int = 1, /, **labels: str) -> None:
        """Increment a counter by `amount`."""
        key = (name, *labels.values())
        self.counters[key] = self.counters.get(key, 0) + amount

    def set(self, name: str, value: float, /, **labels: str) -> None:
        """Set a gauge."""
        self.gauges[name, *labels.values()] = value

    def observe(self, name: str, seconds: float, /, **labels: str) -> None:
        """Record a duration in a histogram."""
        histogram = self.histograms.setdefault((name, *labels.values()), Histogram())
        histogram.counts[bisect_left(HISTOGRAM_BOUNDS_S, seconds)] += 1
        histogram.sum_s += seconds

    def value(self, name: str, /, **labels: str) -> int:
        """Return a counter's value, or 0 if it has never been incremented."""
        return self.counters.get((name, *labels.values()), 0)

    def sum(self, name: str) -> int:
        """Return a counter's total over all of its labels."""
        return sum(value for key, value in self.counters.items() if key[0] == name)

    def snapshot(self) -> dict[str, int]:
        """Return all recorded counters, keyed by name and label values joined with `_`."""
        return {"_".join(key): value for key, value in sorted(self.counters.items())}
