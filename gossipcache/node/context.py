"""The services and state shared by a node's commands."""

from __future__ import annotations

from dataclasses import dataclass

from gossipcache.auth.trust import ClusterIdentity
from gossipcache.dht.membership.service import MembershipService
from gossipcache.dht.records.client import RecordClient
from gossipcache.dht.records.server import RecordServer
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import NodeId
from gossipcache.net.interface import RpcTransport
from gossipcache.node.audit import AuditLog
from gossipcache.node.cluster.forget import ForgetService
from gossipcache.node.cluster.health_checks import HealthChecker
from gossipcache.node.cluster.policy_sync import PolicyService
from gossipcache.node.commands.copy import Copier
from gossipcache.node.commands.drain import Drainer
from gossipcache.node.commands.export import Exporter
from gossipcache.node.commands.follow import SubscriptionManager
from gossipcache.node.commands.import_ import Importer
from gossipcache.node.commands.once import OnceRunner
from gossipcache.node.commands.push import Pusher
from gossipcache.node.commands.read import ReaderFactory
from gossipcache.node.commands.single_flight import SingleFlight
from gossipcache.node.commands.stat import Inspector
from gossipcache.node.content.availability import AvailabilityChecker
from gossipcache.node.content.batcher import Batcher
from gossipcache.node.content.confirmations import CopyConfirmer
from gossipcache.node.content.conflicts import ConflictKeeper
from gossipcache.node.content.deleter import Deleter
from gossipcache.node.content.evictor import Evictor
from gossipcache.node.content.export_failures import ExportFailures
from gossipcache.node.content.fetcher import Fetcher
from gossipcache.node.content.indexes import IndexService
from gossipcache.node.content.inline_fetch import InlineFetcher
from gossipcache.node.content.maintenance import StoreMaintainer
from gossipcache.node.content.patch_creation import PatchCreator
from gossipcache.node.content.patch_fetch import PatchFetcher
from gossipcache.node.content.patch_policy import PatchPolicy
from gossipcache.node.content.publisher import Publisher
from gossipcache.node.content.reconciler import Reconciler
from gossipcache.node.content.replay import Replayer
from gossipcache.node.content.replication_queue import ReplicationQueue
from gossipcache.node.content.replicator import Replicator
from gossipcache.node.content.resolver import Resolver
from gossipcache.node.content.spool import SpoolRegistry
from gossipcache.node.content.stalls import StallHandler
from gossipcache.node.content.sweeper import Sweeper
from gossipcache.node.members import Members
from gossipcache.protocol.signing import Identity
from gossipcache.schedule.client import SchedulerClient
from gossipcache.system.concurrency import BackgroundTasks
from gossipcache.system.env import Env
from gossipcache.system.metrics import Metrics
from gossipcache.transfer.download.manager import DownloadManager
from gossipcache.transfer.limits import TransferLimits
from gossipcache.transfer.store.store import Store


@dataclass
class NodeContext:
    """The services and state shared by all commands. `NodeServices` creates and runs them."""

    env: Env
    config: NodeConfig
    identity: Identity
    cluster: ClusterIdentity
    metrics: Metrics
    transport: RpcTransport
    membership: MembershipService
    members: Members
    audit: AuditLog
    health: HealthChecker
    forgetter: ForgetService
    export_failures: ExportFailures
    policy: PolicyService
    records: RecordClient
    record_server: RecordServer
    announcer: SchedulerClient
    store: Store
    downloads: DownloadManager
    limits: TransferLimits
    replayer: Replayer
    reconciler: Reconciler
    background: BackgroundTasks
    batcher: Batcher
    replicator: Replicator
    confirmer: CopyConfirmer
    availability: AvailabilityChecker
    stalls: StallHandler
    spools: SpoolRegistry
    inline: InlineFetcher
    evictor: Evictor
    patch_policy: PatchPolicy
    patch_fetcher: PatchFetcher
    fetcher: Fetcher
    resolver: Resolver
    publisher: Publisher
    patch_creator: PatchCreator
    conflicts: ConflictKeeper
    indexes: IndexService
    deleter: Deleter
    sweeper: Sweeper
    maintenance: StoreMaintainer
    replication_queue: ReplicationQueue
    importer: Importer
    single_flight: SingleFlight
    readers: ReaderFactory
    exporter: Exporter
    inspector: Inspector
    once: OnceRunner
    copier: Copier
    pusher: Pusher
    drainer: Drainer
    subscriptions: SubscriptionManager

    @property
    def node_id(self) -> NodeId:
        return self.identity.node_id
