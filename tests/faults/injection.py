"""Fault injectors and the fault schedule."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import product
from typing import Literal

from bench.netns import Machine
from tests.faults.testbed import Host, Testbed

Injector = Callable[[Testbed, list[Host]], AbstractContextManager[None]]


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
    erases_data: bool = False
    needs_namespaces: bool = False


FAULT_KINDS = {
    "kill": FaultKind(_kill, (0, 12)),
    "terminate": FaultKind(_terminate, (0, 5)),
    "pause": FaultKind(_pause, (0.2, 1.5)),
    "wipe-data": FaultKind(partial(_wipe, keep_identity=True), (0, 12), erases_data=True),
    "wipe-home": FaultKind(partial(_wipe, keep_identity=False), (0, 12), erases_data=True),
    "long-pause": FaultKind(_pause, (15, 25)),
    "kill-minority": FaultKind(_kill, (10, 20), "minority"),
    "kill-majority": FaultKind(_kill, (10, 20), "majority"),
    "kill-all": FaultKind(_kill, (0, 5), "all"),
    "isolate": FaultKind(_partition, (15, 25), needs_namespaces=True),
    "split": FaultKind(_partition, (15, 25), "minority", needs_namespaces=True),
    "one-way": FaultKind(partial(_partition, inbound=False), (15, 25), needs_namespaces=True),
    "bridge": FaultKind(partial(_partition, spare=1), (15, 25), needs_namespaces=True),
    "readdress": FaultKind(_readdress, (5, 10), needs_namespaces=True),
    "pause+kill": FaultKind(partial(_combine, _pause, _kill), (15, 25)),
    "isolate+kill": FaultKind(
        partial(_combine, _partition, _kill), (20, 40), needs_namespaces=True
    ),
    "split+kill": FaultKind(
        partial(_combine, _partition, _kill), (20, 40), "minority", needs_namespaces=True
    ),
}
FAULT_GROUPS = {
    "crashes": ("kill", "terminate", "pause", "wipe-data", "wipe-home"),
    "partitions": ("isolate", "split", "one-way", "bridge"),
    "doubles": ("pause+kill", "isolate+kill", "split+kill", "kill-minority"),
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
        "minority": (schedulers, (scheduler_count - 1) // 2),
        "majority": (schedulers, scheduler_count // 2 + 1),
        "all": (targets, len(targets)),
    }
    while True:
        for name in rng.sample(kinds, len(kinds)):
            kind = FAULT_KINDS[name]
            candidates, size = scopes[kind.scope]
            victims = sorted(rng.sample(candidates, min(size, len(candidates))))
            yield PlannedFault(name, tuple(victims), rng.uniform(*kind.duration_range_s))
