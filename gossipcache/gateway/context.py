"""The services that a gateway gives to its front ends and their mirrors."""

from dataclasses import dataclass

from gossipcache.auth.trust import TrustStore
from gossipcache.dht.records.clock import ClusterClock
from gossipcache.gateway.auth import AccessPolicy
from gossipcache.gateway.objects import ObjectStore
from gossipcache.model.config import GatewayConfig
from gossipcache.node.commands.import_ import Importer
from gossipcache.node.commands.single_flight import SingleFlight
from gossipcache.node.fetch.spool import SpoolRegistry
from gossipcache.node.members import Members
from gossipcache.node.names.indexes import IndexService
from gossipcache.node.names.not_found import NotFoundExplainer
from gossipcache.node.node import Node
from gossipcache.system.concurrency import BackgroundTasks
from gossipcache.system.env import Env


@dataclass(frozen=True)
class FrontendContext:
    """The services that all front ends of a gateway share."""

    node: Node
    env: Env
    config: GatewayConfig
    trust: TrustStore
    members: Members
    clock: ClusterClock
    not_found: NotFoundExplainer
    indexes: IndexService
    importer: Importer
    single_flight: SingleFlight
    spools: SpoolRegistry
    access: AccessPolicy
    objects: ObjectStore
    background: BackgroundTasks
