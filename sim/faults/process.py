"""Process and machine faults."""

from typing import Literal

from sim.faults.base import Fault


class Kill(Fault, frozen=True, kw_only=True, tag="kill"):
    """A node receives SIGKILL. Its disk, including unsynced writes, survives."""

    node: str


class PowerLoss(Fault, frozen=True, kw_only=True, tag="power-loss"):
    """A machine loses power. Connections go silent, and some or all unsynced writes are lost."""

    node: str
    lost: Literal["some", "all"] = "some"


class Restart(Fault, frozen=True, kw_only=True, tag="restart"):
    """A stopped node restarts. With `wiped`, it keeps its key but has an empty disk."""

    node: str
    wiped: bool = False


class OldSnapshot(Fault, frozen=True, kw_only=True, tag="old-snapshot"):
    """A node's disk is snapshotted; after `after_s` the node restarts from that snapshot."""

    node: str
    after_s: float


class Leave(Fault, frozen=True, kw_only=True, tag="leave"):
    """A node leaves the cluster gracefully and exits."""

    node: str


class Pause(Fault, frozen=True, kw_only=True, tag="pause"):
    """A node receives SIGSTOP for `for_s` seconds. Its kernel keeps accepting traffic."""

    node: str
    for_s: float


class Stall(Fault, frozen=True, kw_only=True, tag="stall"):
    """A node's event loop blocks for `stall_s` out of every `every_s` seconds."""

    node: str
    stall_s: float
    every_s: float
    for_s: float


class SlowCpu(Fault, frozen=True, kw_only=True, tag="slow-cpu"):
    """A node's CPU is starved: each task step takes `step_s` seconds."""

    node: str
    step_s: float
    for_s: float


class RollingRestart(Fault, frozen=True, kw_only=True, tag="rolling-restart"):
    """Nodes are killed and restarted one at a time, each staying down for `down_s`."""

    nodes: tuple[str, ...]
    down_s: float
    interval_s: float


class SchedulerDeath(Fault, frozen=True, kw_only=True, tag="scheduler-death"):
    """All schedulers are killed simultaneously and restart after `down_s`."""

    down_s: float


class CrashLoop(Fault, frozen=True, kw_only=True, tag="crash-loop"):
    """A node is killed and restarted `times` times, running for `up_s` in between."""

    node: str
    times: int
    up_s: float
    down_s: float


class FlashJoin(Fault, frozen=True, kw_only=True, tag="flash-join"):
    """`count` new nodes join simultaneously and are killed after `for_s` seconds."""

    count: int
    for_s: float


class ClonedKey(Fault, frozen=True, kw_only=True, tag="cloned-key"):
    """A second machine runs for `for_s` seconds with a copy of the key and disk of `node`."""

    node: str
    for_s: float


NodeFault = (
    Kill
    | PowerLoss
    | Restart
    | OldSnapshot
    | Leave
    | Pause
    | Stall
    | SlowCpu
    | RollingRestart
    | SchedulerDeath
    | CrashLoop
    | FlashJoin
    | ClonedKey
)
