"""What a node measures: the description of each metric, and the values.

`METRICS` is the only list. The page for Prometheus (`daemon/prometheus.py`), `docs/reference/metrics.md`
and the tests read it.
"""

from __future__ import annotations

from bisect import bisect_left
from dataclasses import dataclass, field
from typing import Literal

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
"""The upper bounds of the buckets of each histogram, in seconds."""

SeriesKey = tuple[str, ...]
"""The name of a metric, and the values of its labels."""


@dataclass(frozen=True, slots=True)
class MetricDefinition:
    """One metric. Its unit stands at the end of the name."""

    kind: Literal["counter", "gauge", "histogram"]
    name: str
    """As the code calls it."""
    help: str
    labels: tuple[str, ...] = ()

    @property
    def full_name(self) -> str:
        """As Prometheus calls it."""
        return f"{METRIC_PREFIX}{self.name}{'_total' if self.kind == 'counter' else ''}"


METRICS = (
    # The node
    MetricDefinition("gauge", "build_info", "Always 1. The version of the program.", ("version",)),
    MetricDefinition(
        "gauge",
        "node_info",
        "Always 1. Who the node is; roles are separated by commas.",
        ("node", "name", "zone", "roles"),
    ),
    MetricDefinition(
        "histogram",
        "verb_seconds",
        "Time of an import, export, stat, delete, push or other request. The result is ok, or the"
        " code of the error.",
        ("verb", "result"),
    ),
    MetricDefinition(
        "counter",
        "requests_without_room",
        "Imports, exports and other requests that failed because a disk or quota is full.",
    ),
    MetricDefinition(
        "counter",
        "requests_without_content",
        "Exports and other requests that failed because no node with the content answers, or all"
        " copies are damaged.",
    ),
    MetricDefinition(
        "histogram",
        "first_byte_seconds",
        "Time until a reader got the first bytes of a task, as through a gateway.",
    ),
    MetricDefinition(
        "histogram",
        "event_loop_lag_seconds",
        "How late the node woke up. All its work waits meanwhile.",
    ),
    MetricDefinition(
        "counter",
        "background_refusals",
        "Times that background work stopped because the disk, the system or another node refused"
        " something. The work is tried again.",
    ),
    MetricDefinition(
        "counter",
        "background_bugs",
        "Times that background work stopped for any other reason, which is a bug.",
    ),
    # The store
    MetricDefinition("gauge", "store_used_bytes", "Room that the store takes."),
    MetricDefinition("gauge", "store_quota_bytes", "Room that the store may take."),
    MetricDefinition("gauge", "disk_free_bytes", "Free room on the disk of the store."),
    MetricDefinition(
        "gauge", "tasks", "Tasks in the store. Of partial ones, pieces are missing.", ("state",)
    ),
    MetricDefinition(
        "gauge",
        "tasks_short_of_copies",
        "Tasks with fewer complete copies than import --copies asked for. Each is counted by one"
        " of its holders.",
    ),
    MetricDefinition(
        "counter", "pieces_rotten", "Stored pieces that were bad when they were read back."
    ),
    # The members
    MetricDefinition(
        "gauge", "members", "Members as this node sees them, with the node itself.", ("state",)
    ),
    MetricDefinition("counter", "datagrams_sent", "Datagrams sent to other schedulers."),
    MetricDefinition("counter", "datagram_sent_bytes", "Bytes in the datagrams sent."),
    MetricDefinition("counter", "datagrams_received", "Datagrams received."),
    MetricDefinition(
        "counter",
        "datagrams_unsealed",
        "Datagrams dropped because they were changed, repeated, or sealed for another node.",
    ),
    MetricDefinition(
        "counter",
        "datagrams_malformed",
        "Datagrams dropped because they were too large, or no message.",
    ),
    MetricDefinition(
        "counter", "datagram_errors", "Datagrams that the system refused to send or receive."
    ),
    MetricDefinition("counter", "gossip_foreign", "Messages from nodes of another cluster."),
    MetricDefinition(
        "counter", "gossip_forged", "Member records and accusations with a bad signature."
    ),
    MetricDefinition(
        "counter",
        "gossip_unchecked",
        "Member records and accusations dropped unread, since too many signatures of their sender"
        " were bad.",
    ),
    MetricDefinition(
        "counter", "gossip_refutations", "Times that this node refuted its own death."
    ),
    MetricDefinition(
        "counter",
        "gossip_incarnations_exhausted",
        "Times that this node could not refute its death, since no higher incarnation is left.",
    ),
    MetricDefinition(
        "counter",
        "members_unadmitted",
        "Member records refused because the schedulers have not admitted the node, or have revoked"
        " it.",
    ),
    MetricDefinition(
        "counter", "members_expelled", "Members put out because the schedulers revoked them."
    ),
    MetricDefinition(
        "counter", "members_refused", "Members refused because the member list is full."
    ),
    MetricDefinition(
        "counter", "newcomers_admitted", "Nodes that this scheduler admitted by a code."
    ),
    MetricDefinition("counter", "newcomers_refused", "Nodes that this scheduler did not admit."),
    MetricDefinition(
        "counter", "decisions_enacted", "New settings and revocations of the cluster."
    ),
    MetricDefinition(
        "counter", "decisions_forged", "Settings and revocations with a bad signature."
    ),
    MetricDefinition(
        "counter",
        "decisions_missed",
        "Deletions that name a policy which no asked member has.",
    ),
    MetricDefinition("counter", "syncs_done", "Comparisons of the member list with another node."),
    MetricDefinition("counter", "syncs_failed", "Comparisons of the member list that failed."),
    # Connections
    MetricDefinition(
        "counter", "link_opened", "Connections on which both nodes proved who they are."
    ),
    MetricDefinition(
        "counter",
        "link_dialled_on_request",
        "Connections that this node dialled because a scheduler asked it to. The other node could"
        " not dial this one.",
    ),
    MetricDefinition("counter", "link_ended", "Connections that ended by an error.", ("error",)),
    MetricDefinition(
        "counter", "link_revoked", "Connections closed because the other node lost its roles."
    ),
    MetricDefinition(
        "counter",
        "link_address_lost",
        "Connections closed because a machine has another address now.",
    ),
    MetricDefinition(
        "counter", "link_half_open", "Connections given up because nothing came any more."
    ),
    MetricDefinition("counter", "link_handshake_failed", "Handshakes that failed.", ("error",)),
    MetricDefinition(
        "counter",
        "link_rejected",
        "Connections cut because the other side broke the rules, took too long to prove who it is"
        " (timeout), or came with too many others (crowd).",
        ("reason",),
    ),
    MetricDefinition(
        "counter", "link_displaced", "Connections closed to make room for other nodes."
    ),
    MetricDefinition(
        "counter",
        "link_throttled",
        "Times that a connection was read more slowly, since too much came.",
    ),
    MetricDefinition(
        "counter", "link_websocket_errors", "Connections that broke the websocket protocol."
    ),
    MetricDefinition(
        "counter",
        "link_dropped",
        "Messages dropped. Reasons: unpaid (too many bad signatures), notices (too many wait),"
        " outbox (the other node does not read), busy, message, late_answer.",
        ("reason",),
    ),
    MetricDefinition(
        "counter", "link_handler_errors", "Requests and notices whose handler failed."
    ),
    # Records
    MetricDefinition("gauge", "records", "Records of tasks that this scheduler keeps."),
    MetricDefinition(
        "counter",
        "scheduler_requests_failed",
        "Requests about records that another scheduler did not answer.",
    ),
    MetricDefinition(
        "counter", "record_journals_damaged", "Starts with a damaged journal of records."
    ),
    MetricDefinition(
        "counter", "record_journal_failures", "Writes of records that the disk refused."
    ),
    MetricDefinition(
        "counter",
        "deletions_restored",
        "Deletions that all schedulers of the task had lost, and that this node gave back.",
    ),
    MetricDefinition(
        "counter",
        "deletions_not_carried_out",
        "Deletions that this node heard of and could not carry out.",
    ),
    MetricDefinition(
        "counter", "announcements_forged", "Announcements with an invalid or misused signature."
    ),
    MetricDefinition(
        "counter",
        "announcement_repairs_failed",
        "Lost records that this holder could not give back to the schedulers.",
    ),
    MetricDefinition(
        "counter",
        "assignments_undelivered",
        "Times that a downloading node could not be told whom to fetch from.",
    ),
    # Copies
    MetricDefinition(
        "counter", "copies_not_kept", "Copies that this node should keep and could not fetch."
    ),
    MetricDefinition(
        "counter",
        "copies_not_shown",
        "Times that another node could not show a copy which it had announced.",
    ),
    MetricDefinition(
        "counter", "copy_reviews_failed", "Failed reviews of the number of copies of a task."
    ),
    # Transfers
    MetricDefinition("gauge", "downloads", "Tasks that the node is fetching."),
    MetricDefinition("gauge", "uploads", "Pieces that the node is sending."),
    MetricDefinition("gauge", "uploads_waiting", "Pieces that other nodes wait for in the queue."),
    MetricDefinition("counter", "pieces_received", "Pieces received and verified."),
    MetricDefinition("counter", "piece_received_bytes", "Bytes of pieces received and verified."),
    MetricDefinition("counter", "pieces_bad", "Pieces received that were not what they must be."),
    MetricDefinition(
        "counter", "contents_received", "Small tasks received whole in a reply, and verified."
    ),
    MetricDefinition(
        "counter", "content_received_bytes", "Bytes of small tasks received in replies."
    ),
    MetricDefinition(
        "counter", "contents_bad", "Small tasks received that were not what they must be."
    ),
    MetricDefinition(
        "counter",
        "downloads_unsettled",
        "Complete downloads that could not be made durable.",
    ),
    MetricDefinition(
        "counter", "parents_dropped", "Nodes that a download gave up because of a fault."
    ),
    MetricDefinition(
        "counter", "piece_channels", "Connections that other nodes opened to fetch pieces."
    ),
    MetricDefinition(
        "counter",
        "piece_channels_refused",
        "Connections for pieces whose node was told to come back later.",
    ),
    MetricDefinition(
        "counter",
        "piece_channels_displaced",
        "Connections for pieces closed to make room, since their node had many.",
    ),
    MetricDefinition("counter", "pieces_sent", "Pieces sent."),
    MetricDefinition("counter", "piece_sent_bytes", "Bytes of pieces sent."),
    MetricDefinition("counter", "contents_sent", "Small tasks sent whole in a reply."),
    MetricDefinition("counter", "content_sent_bytes", "Bytes of small tasks sent in replies."),
    MetricDefinition(
        "counter", "piece_protocol_errors", "Connections for pieces that broke the protocol."
    ),
    MetricDefinition(
        "counter", "piece_read_errors", "Pieces not sent because they could not be read."
    ),
    MetricDefinition(
        "counter", "piece_tasks_refused", "Requests for tasks that this node does not serve."
    ),
    # Gateways
    MetricDefinition(
        "counter",
        "gateway_contents_released",
        "Contents deleted to make room, since no name of a gateway needed them.",
    ),
    MetricDefinition("counter", "gateway_releases_failed", "Such deletions that failed."),
)


@dataclass(slots=True)
class Histogram:
    """The observed values of one metric. The last bucket is for values above all bounds."""

    counts: list[int] = field(default_factory=lambda: [0] * (len(HISTOGRAM_BOUNDS_S) + 1))
    sum_s: float = 0.0


class Metrics:
    """The values of one node. Labels are given in the order of `METRICS`."""

    def __init__(self) -> None:
        self.counters: dict[SeriesKey, int] = {}
        self.gauges: dict[SeriesKey, float] = {}
        self.histograms: dict[SeriesKey, Histogram] = {}

    def count(self, name: str, amount: int = 1, /, **labels: str) -> None:
        """Adds `amount` to the counter `name`."""
        key = (name, *labels.values())
        self.counters[key] = self.counters.get(key, 0) + amount

    def set(self, name: str, value: float, /, **labels: str) -> None:
        """Sets the gauge `name`."""
        self.gauges[name, *labels.values()] = value

    def observe(self, name: str, seconds: float, /, **labels: str) -> None:
        """Adds a value to the histogram `name`."""
        histogram = self.histograms.setdefault((name, *labels.values()), Histogram())
        histogram.counts[bisect_left(HISTOGRAM_BOUNDS_S, seconds)] += 1
        histogram.sum_s += seconds

    def value(self, name: str, /, **labels: str) -> int:
        """The present value of the counter `name`, 0 if it never was touched."""
        return self.counters.get((name, *labels.values()), 0)

    def snapshot(self) -> dict[str, int]:
        """All counters that have moved, by their names and labels."""
        return {"_".join(key): value for key, value in sorted(self.counters.items())}
