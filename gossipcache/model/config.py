"""The configuration of a node: names, addresses, limits, and the parameters of its protocols.

Only plain values. `gossipcache.home.settings` decides where they come from (flag > environment >
file >
default).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Literal

from gossipcache.model.ids import Address

Role = Literal["peer", "scheduler"]
ALL_ROLES: frozenset[Role] = frozenset(("peer", "scheduler"))
WritePolicy = Literal["publisher", "anyone"]
"""Who may delete a task."""


@dataclass(frozen=True, slots=True)
class SwimConfig:
    """SWIM with Lifeguard (Dadgar et al., 2018). Shorter periods find deaths sooner and cost more
    traffic. The defaults are for one data centre."""

    probe_interval_s: float = 1.0
    """How often a member probes another one."""
    probe_timeout_s: float = 0.5
    """Without an answer in this time, others are asked to probe the member too."""
    indirect_probes: int = 3
    """So many others are asked."""
    max_lag_s: float = 0.1
    """A timer that fires later than this shows that this process is slow. The deadlines are then
    moved, and the local health gets worse."""
    suspicion_factor: float = 3.0
    """The shortest suspicion lasts this many probe intervals among ten schedulers, and half as many
    more for each ten times as many, since news takes longer."""
    suspicion_max_factor: float = 4.0
    """A suspicion without other accusers lasts this many times longer."""
    gossip_interval_s: float = 0.2
    """News go out so often."""
    gossip_fanout: int = 3
    """To so many members at a time."""
    sync_interval_s: float = 20.0
    """How often to compare member lists with a random member, if no ping has shown that the lists
    are equal. If a ping shows a difference, this happens at once."""
    reconnect_interval_s: float = 5.0
    """How often dead members and seeds are tried again, so that partitions heal by themselves."""
    retain_dead_s: float = 24 * 3600.0
    """Dead members are remembered for this long."""
    max_members: int = 20_000
    """Records of more nodes are not taken."""
    max_datagram_bytes: int = 1400
    """What fits into a packet of most networks."""
    max_local_health: int = 8
    """A slow node waits up to so many times longer before it suspects others, plus one."""


@dataclass(frozen=True, slots=True)
class RecordConfig:
    """The records of tasks. Each is kept by three schedulers."""

    request_timeout_s: float = 2.0
    """For one answer of a scheduler."""
    read_budget_s: float = 0.2
    """The same for reads; see `write_budget_s`."""
    write_budget_s: float = 0.5
    """If a scheduler has not answered after this time, the next one is asked as well."""
    join_wait_s: float = 8.0
    """How long a starting scheduler waits for other members before it starts a new ring."""


@dataclass(frozen=True, slots=True)
class ScheduleConfig:
    """Announcements and sessions."""

    lease_interval_s: float = 5.0
    """The longest time between two reports of a running download to the scheduler."""
    lease_ttl_s: float = 30.0
    """A download that was silent for so long is forgotten."""
    reannounce_delay_s: float = 0.5
    """After a change of the ring, holders announce themselves at a random time within this span."""
    max_parents: int = 5
    """A download fetches from so many nodes at once."""
    max_tasks_per_peer: int = 1_000_000
    """A scheduler remembers so many tasks of one holder."""
    report_interval_s: float = 0.25
    """News about a download reach its scheduler at most this often."""


@dataclass(frozen=True, slots=True)
class TransferConfig:
    """Pieces and how they are fetched."""

    piece_size_bytes: int = 4 * 2**20
    """Of content below 2 GiB; see `node.importing.piece_size`."""
    pipeline_depth: int = 4
    """Requests in flight on one connection."""
    connections_per_parent: int = 2
    """For pieces."""
    max_active_parents: int = 5
    """A download asks so many of its parents at once."""
    max_uploads: int = 64
    """Most pieces that are sent at once. More than four begin only if some of them are slow."""
    upload_rate: int | None = None
    """Most bytes per second for sending pieces. None: no limit, as for all rates."""
    download_rate: int | None = None
    """The same for pieces that are fetched."""
    task_upload_rate: int | None = None
    """The same for each task."""
    task_download_rate: int | None = None
    """The same for each task."""
    piece_timeout_s: float = 30.0
    """The time limit for a piece, in addition to the time for the bytes."""
    stall_s: float = 5.0
    """If a parent sends no byte for this long, others are asked for its pieces."""
    no_progress_s: float = 45.0
    """A download ends when nothing has come in for this long. The search before it and the search
    for the cause after it can take some seconds each, so a command ends within a minute."""
    bitmap_interval_s: float = 30.0
    """How often a running download makes its progress durable, for which all writing stops. After a
    crash, the pieces that came later are fetched again, unless the task was complete."""


@dataclass(frozen=True, slots=True)
class StoreConfig:
    """Limits of the local store. None means no limit."""

    quota_bytes: int | None = None
    """Default: 80 % of the free room when the store was made."""
    min_free: str = "5%"
    """Spare copies are evicted to keep this much of the file system free: a size or a percentage.
    Last copies stay, and content that fits on the disk is still accepted."""
    idle_ttl_s: float | None = None
    """A task that nobody has used for so long may go."""
    gc_interval_s: float = 60.0
    """How often the store is put in order."""
    scrub_age_s: float = 30 * 24 * 3600.0
    """Content is verified again, in the background, after this time."""


@dataclass(frozen=True, slots=True)
class GatewayConfig:
    """The gateway for foreign tools, as `docs/how-to/gateways.md` describes it."""

    listen: Address | None = None
    """None: there is no gateway."""
    tokens: str | None = None
    """The path of the file with the tokens. None: loopback only, without tokens."""
    cert: str | None = None
    """The path of the certificate for TLS, in PEM. None: the gateway speaks plain HTTP."""
    key: str | None = None
    """The path of the private key of the certificate, in PEM. None: the key is in `cert`."""
    copies: int = 2
    """How many nodes should have each uploaded object. With 2, any node may die."""
    hub_origin: str | None = None
    """The Hugging Face Hub from which models come that the cluster does not have."""


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The whole configuration of one node."""

    home: PurePath
    name: str
    listen: Address | None
    """None: no network port, as for an auto-started node without `listen` or `join`."""
    join: tuple[Address, ...] = ()
    advertise: Address | None = None
    """The address for other nodes, if it differs from `listen`."""
    roles: frozenset[Role] = ALL_ROLES
    zone: str = ""
    """The rack, site or other place of the node. Nodes download within their zone if they can."""
    swim: SwimConfig = field(default_factory=SwimConfig)
    records: RecordConfig = field(default_factory=RecordConfig)
    schedule: ScheduleConfig = field(default_factory=ScheduleConfig)
    transfer: TransferConfig = field(default_factory=TransferConfig)
    store: StoreConfig = field(default_factory=StoreConfig)
    gateway: GatewayConfig = field(default_factory=GatewayConfig)
