"""Fault injectors and the fault schedule."""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Literal

from bench.netns import Machine
from tests.faults.history import FaultEffect
from tests.faults.testbed import Host, Testbed

Injector = Callable[[Testbed, list[Host]], AbstractContextManager[None]]

CLOCK_ERROR_S = 2 * 3600
"""A wrong time zone. It is far more than the five minutes that the protocol tolerates."""


@contextmanager
def _kill(testbed: Testbed, victims: list[Host]) -> Iterator[None]:
    for host in victims:
        host.node.kill()
    yield
    testbed.start(victims)


@contextmanager
def _terminate(testbed: Testbed, victims: list[Host]) -> Iterator[None]:
    for host in victims:
        host.terminate()
    yield
    testbed.start(victims)


@contextmanager
def _pause(testbed: Testbed, victims: list[Host]) -> Iterator[None]:
    for host in victims:
        host.node.freeze()
    try:
        yield
    finally:
        for host in victims:
            host.node.thaw()


@contextmanager
def _wipe(testbed: Testbed, victims: list[Host], *, keep_identity: bool) -> Iterator[None]:
    for host in victims:
        host.node.kill()
        host.erase(*(("store", "records-*") if keep_identity else ("*",)))
        if not keep_identity:  # Until the operator does this, `doctor` reports the old member.
            testbed.forget(host)
    yield
    testbed.start(victims, invite=not keep_identity)


@contextmanager
def _partition(
    testbed: Testbed, victims: list[Host], *, inbound: bool = True, spare: int = 0
) -> Iterator[None]:
    """Drop packets from the victims to all but `spare` other hosts, and back if `inbound`."""
    others = [host for host in testbed.hosts if host not in victims][spare:]
    for victim, other in product(_list_machines(victims), _list_machines(others)):
        testbed.network.block_traffic(victim, other)
        if inbound:
            testbed.network.block_traffic(other, victim)
    yield
    testbed.network.heal()


@contextmanager
def _readdress(testbed: Testbed, victims: list[Host]) -> Iterator[None]:
    for machine in _list_machines(victims):
        *prefix, subnet, number = machine.address.split(".")
        address = ".".join([*prefix, str((int(subnet) + 1) % 256), number])
        testbed.network.change_address(machine, address)
    yield


def _fill_disk(testbed: Testbed, victims: list[Host]) -> AbstractContextManager[None]:
    (host,) = victims
    assert host.disk is not None
    return host.disk.fill()


def _freeze_disk(testbed: Testbed, victims: list[Host]) -> AbstractContextManager[None]:
    (host,) = victims
    assert host.disk is not None
    return host.disk.freeze()


@contextmanager
def _step_clock(offset_s: float, testbed: Testbed, victims: list[Host]) -> Iterator[None]:
    for host in victims:
        host.set_clock_offset(offset_s)
    yield
    for host in victims:
        host.set_clock_offset(0)


@contextmanager
def _combine(
    first: Injector, second: Injector, testbed: Testbed, victims: list[Host]
) -> Iterator[None]:
    """Inject `first` into the victims, and meanwhile `second` into one of the other hosts."""
    others = [host for host in testbed.hosts if host not in victims]
    with (
        first(testbed, victims),
        second(testbed, [others[testbed.hosts.index(victims[-1]) % len(others)]]),
    ):
        yield


def _list_machines(hosts: list[Host]) -> list[Machine]:
    return [host.machine for host in hosts if host.machine]


@dataclass(frozen=True)
class FaultKind:
    """How to inject a fault. Leaving the context manager of `inject` heals it."""

    inject: Injector
    duration_range_s: tuple[float, float]
    scope: Literal["one", "minority", "majority", "all"] = "one"
    """Which nodes it affects. A minority and a majority are counted among the schedulers."""
    effect: FaultEffect | None = None
    needs: Literal["namespaces", "disks", "clock-hook"] | None = None
    is_outage: bool = False
    """Whether the victim is out of service for so long that the other node must work alone."""
    is_forgotten: bool = False
    """Whether `cluster forget` is run halfway through. The victim returns nevertheless."""
    min_nodes: int = 2


_Partition = partial(FaultKind, effect="partition", needs="namespaces")
_WrongClock = partial(FaultKind, effect="wrong-clock", needs="clock-hook")
_set_clock_ahead = partial(_step_clock, CLOCK_ERROR_S)
_set_clock_behind = partial(_step_clock, -CLOCK_ERROR_S)

FAULT_KINDS = {
    "kill": FaultKind(_kill, (0, 12)),
    "terminate": FaultKind(_terminate, (0, 5)),
    "pause": FaultKind(_pause, (0.2, 1.5)),
    "wipe-data": FaultKind(partial(_wipe, keep_identity=True), (0, 12), effect="wipe"),
    "wipe-home": FaultKind(partial(_wipe, keep_identity=False), (0, 12), effect="wipe"),
    "reboot": FaultKind(_terminate, (15, 25), is_outage=True),
    "long-pause": FaultKind(_pause, (15, 25), is_outage=True),
    "kill-minority": FaultKind(_kill, (10, 20), "minority", is_outage=True),
    "kill-majority": FaultKind(_kill, (10, 20), "majority", min_nodes=3),
    "kill-all": FaultKind(_kill, (0, 5), "all"),
    "isolate": _Partition(_partition, (15, 25), is_outage=True),
    "split": _Partition(_partition, (15, 25), "minority", min_nodes=3),
    "one-way": FaultKind(partial(_partition, inbound=False), (15, 25), needs="namespaces"),
    "bridge": FaultKind(partial(_partition, spare=1), (15, 25), needs="namespaces", min_nodes=3),
    "readdress": FaultKind(_readdress, (5, 10), needs="namespaces"),
    "pause+kill": FaultKind(partial(_combine, _pause, _kill), (15, 25), min_nodes=3),
    "isolate+kill": _Partition(partial(_combine, _partition, _kill), (20, 40)),
    "split+kill": _Partition(
        partial(_combine, _partition, _kill), (20, 40), "minority", min_nodes=3
    ),
    "forget": FaultKind(_kill, (25, 35), is_outage=True, is_forgotten=True),
    "isolate+forget": _Partition(_partition, (25, 35), is_outage=True, is_forgotten=True),
    "full-disk": FaultKind(_fill_disk, (10, 20), effect="full-disk", needs="disks", is_outage=True),
    "hung-disk": FaultKind(_freeze_disk, (10, 20), needs="disks", is_outage=True),
    "clock-ahead": _WrongClock(_set_clock_ahead, (10, 20)),
    "clock-behind": _WrongClock(_set_clock_behind, (10, 20)),
    "kill+clock-ahead": _WrongClock(partial(_combine, _kill, _set_clock_ahead), (15, 25)),
    "kill+clock-behind": _WrongClock(partial(_combine, _kill, _set_clock_behind), (15, 25)),
}
FAULT_GROUPS = {
    "crashes": ("kill", "terminate", "pause", "wipe-data", "wipe-home"),
    "outages": ("reboot", "long-pause", "kill-majority", "forget", "isolate+forget"),
    "partitions": ("isolate", "split", "one-way", "bridge"),
    "doubles": ("pause+kill", "isolate+kill", "split+kill", "kill-minority"),
    "disks": ("full-disk", "hung-disk"),
    "clocks": ("clock-ahead", "clock-behind", "kill+clock-ahead", "kill+clock-behind"),
    "all": tuple(FAULT_KINDS),
}


@dataclass(frozen=True)
class PlannedFault:
    """An entry of the schedule. `victims` are indexes of hosts."""

    kind: str
    victims: tuple[int, ...]
    duration_s: float


def plan_faults(
    seed: int, kinds: Sequence[str], targets: Sequence[int], scheduler_count: int
) -> Iterator[PlannedFault]:
    """Yield an endless schedule that uses every kind once before it repeats any.

    Only the hosts in `targets` become victims. Hosts below `scheduler_count` are schedulers.
    """
    rng = random.Random(seed)
    schedulers = [index for index in targets if index < scheduler_count]
    scopes = {
        "one": (targets, 1),
        "minority": (schedulers, max(1, (scheduler_count - 1) // 2)),
        "majority": (schedulers, scheduler_count // 2 + 1),
        "all": (targets, len(targets)),
    }
    while True:
        for name in rng.sample(kinds, len(kinds)):
            kind = FAULT_KINDS[name]
            candidates, size = scopes[kind.scope]
            victims = sorted(rng.sample(candidates, min(size, len(candidates))))
            yield PlannedFault(name, tuple(victims), rng.uniform(*kind.duration_range_s))
