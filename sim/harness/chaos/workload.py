"""A random client workload of imports, stats, exports and deletes."""

import random
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from gossipcache.errors import GossipcacheError
from sim.cluster.cluster import PIECE_BYTES, SimCluster
from sim.cluster.machine import NodeKilled

OPERATION_TIMEOUT_S = 20.0
_MEAN_THINK_TIME_S = 4.0
_DEFAULT_FANOUT = 3
"""Number of nodes that export a new task concurrently."""
_UNLIMITED_FANOUT = 1000
_MIN_REMAINING_TASKS = 4
"""Clients stop deleting when only this many tasks remain."""


class Workload:
    """One simulated client per node.

    Failed operations are counted but not retried, since failures are expected on faulty nodes. The
    oracle checks only the guarantees of operations that succeeded.
    """

    def __init__(self, cluster: SimCluster, rng: random.Random) -> None:
        self._cluster = cluster
        self._rng = rng
        self._import_count = 0
        self.succeeded = 0
        self.failed = 0
        self._stopped = trio.Event()

    async def run(self) -> None:
        """Run the clients until `stop` is called and their pending operations finish."""
        async with trio.open_nursery() as nursery:
            for name, machine in list(self._cluster.machines.items()):
                if not machine.is_temporary:
                    nursery.start_soon(self._run_client, name)

    def stop(self) -> None:
        """Stop starting new operations."""
        self._stopped.set()

    async def import_initial_tasks(self, names: list[str]) -> None:
        """Import one task on each named node and copy it to the next node."""
        for name, second in zip(names, [*names[1:], names[0]], strict=True):
            cid = self._new_cid()
            await self._cluster.import_content(name, cid, self._choose_size())
            await self._cluster.export(second, cid)

    async def run_burst(self) -> None:
        """Have every node stat all tasks and import a new task, which the other nodes export."""
        known = [cid for cid, _ in self._cluster.oracle.model.acknowledged]
        async with trio.open_nursery() as nursery:
            permanent = [
                n
                for n in self._cluster.running_names()
                if not self._cluster.machines[n].is_temporary
            ]
            for name in permanent:
                for cid in known:
                    nursery.start_soon(
                        self._try_operation, partial(self._cluster.stat, cid=cid), name
                    )
            for name in permanent:
                nursery.start_soon(
                    self._try_operation,
                    partial(self._import_and_fan_out, count=_UNLIMITED_FANOUT),
                    name,
                )

    async def _run_client(self, name: str) -> None:
        while not self._stopped.is_set():
            with trio.move_on_after(self._rng.expovariate(1 / _MEAN_THINK_TIME_S)):
                await self._stopped.wait()
            if not self._stopped.is_set() and self._cluster.machines[name].is_up:
                await self._try_operation(self._choose_operation(), name)

    def _choose_operation(self) -> Callable[[str], Awaitable[object]]:
        operations = (
            self._import_new_task,
            self._import_and_fan_out,
            self._export_random_task,
            self._stat_random_task,
            self._delete_random_task,
        )
        return self._rng.choices(operations, weights=(25, 15, 35, 20, 5))[0]

    async def _try_operation(
        self, operation: Callable[[str], Awaitable[object]], name: str
    ) -> None:
        instance = self._cluster.machines[name].instance
        if instance is None or not instance.started.is_set():
            return
        try:
            await operation(name)
            self.succeeded += 1
        except GossipcacheError, NodeKilled, OSError:
            self.failed += 1

    async def _import_new_task(self, name: str) -> None:
        with trio.move_on_after(OPERATION_TIMEOUT_S):
            await self._cluster.import_content(name, self._new_cid(), self._choose_size())

    async def _import_and_fan_out(self, name: str, count: int = _DEFAULT_FANOUT) -> None:
        """Import a multi-piece task and export it concurrently, so that peers exchange pieces."""
        cid = self._new_cid()
        await self._cluster.import_content(name, cid, 8 * PIECE_BYTES)
        up = [other for other in self._cluster.running_names() if other != name]
        children = self._rng.sample(up, min(count, len(up)))
        async with trio.open_nursery() as nursery:
            for child in children:
                nursery.start_soon(self._try_operation, partial(self._export_task, cid=cid), child)

    async def _export_random_task(self, name: str) -> None:
        await self._export_task(name, self._choose_cid())

    async def _export_task(self, name: str, cid: str) -> None:
        await self._cluster.export(name, cid, timeout_s=OPERATION_TIMEOUT_S)

    async def _stat_random_task(self, name: str) -> None:
        await self._cluster.stat(name, self._choose_cid())

    async def _delete_random_task(self, name: str) -> None:
        if len(self._cluster.oracle.model.acknowledged) > _MIN_REMAINING_TASKS:
            await self._cluster.delete(name, self._choose_cid(), timeout_s=OPERATION_TIMEOUT_S)

    def _choose_cid(self) -> str:
        known = [cid for cid, _ in self._cluster.oracle.model.acknowledged]
        return self._rng.choice(known) if known else "none"

    def _new_cid(self) -> str:
        self._import_count += 1
        return f"work-{self._import_count}"

    def _choose_size(self) -> int:
        return int(PIECE_BYTES * self._rng.choice((0.1, 1, 4))) + self._rng.randrange(1000)
