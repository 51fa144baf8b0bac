"""A cluster of real nodes in a simulated world: its start, and the commands of its users."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, aclosing
from dataclasses import replace
from functools import partial
from typing import TypeVar

import trio

from gossipcache.errors import GossipcacheError, NotReady
from gossipcache.model.config import ALL_ROLES
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import (
    BatchItemResult,
    DeleteResult,
    ExportResult,
    ImportResult,
    Progress,
    StatResult,
)
from gossipcache.requests import DeleteRequest, ExportRequest, ImportRequest, TaskQuery
from sim.cluster.client import SimNode
from sim.cluster.error_log import format_error
from sim.cluster.event_log import OperationEvent
from sim.cluster.fleet import HOME, PIECE_BYTES, PORT, Fleet, Violation
from sim.cluster.invariants.oracle import ExportOutput, TaskKey, Tree, write_tree
from sim.cluster.machine import DATA_DIR

__all__ = ["EXPORT_TIMEOUT_S", "HOME", "PIECE_BYTES", "PORT", "SimCluster", "Violation"]

R = TypeVar("R")

EXPORT_TIMEOUT_S = 120.0


class SimCluster(Fleet):
    """Machines on one network, on one clock, from one seed, and the verbs on their nodes."""

    _exports = 0
    _imports = 0

    async def start_cluster(self, count: int, **overrides: object) -> None:
        """`count` machines whose nodes run, all see each other and keep records; `changes` go
        to the `NodeConfig` of each."""
        for _ in range(count):
            self.add_machine(**overrides)  # type: ignore[arg-type]
        await self.start_all(self.machines)
        await self.wait_converged(count)
        await self.expect_eventually(
            "all keep records",
            lambda: all(self._count_schedulers(name) == count for name in self.running_names()),
            within_s=60.0,
        )

    async def start_all(self, names: Iterable[str]) -> None:
        """Boots the nodes of these machines at once."""
        async with trio.open_nursery() as nursery:
            for name in names:
                nursery.start_soon(self.start, name)

    async def add_converged_nodes(
        self,
        count: int,
        *,
        schedulers: int | None = None,
        zones: Sequence[str] = ("",),
        **overrides: object,
    ) -> None:
        """`count` more machines whose nodes run and know each other, as if the cluster had long
        been there. Only the first `schedulers` of them keep records; None: all. They stand in
        `zones` in turn. `changes` go to the `NodeConfig` of each."""
        scheduler_count = count if schedulers is None else schedulers
        added = [
            self.add_machine(
                roles=ALL_ROLES if number < scheduler_count else frozenset(("peer",)),
                zone=zones[number % len(zones)],
                **overrides,  # type: ignore[arg-type]
            )
            for number in range(count)
        ]
        seeds = [machine.config.join for machine in added]
        for machine in added:
            machine.config = replace(machine.config, join=())
        await self.start_all(machine.name for machine in added)
        await trio.sleep(0.01)  # until all are active
        services = [self.node(machine.name).services.membership for machine in added]
        members = [service.me for service in services]
        for machine, service, join in zip(added, services, seeds, strict=True):
            service.preload_members(members)
            machine.config = replace(machine.config, join=join)

    @property
    def contents(self) -> dict[TaskKey, bytes]:
        """What every task that was imported reads as."""
        return self.oracle.model.contents

    # Verbs.

    async def _run_operation(
        self, name: str, operation: str, cid: str, work: Callable[[SimNode], Awaitable[R]]
    ) -> R:
        started, failure = self.clock.now, ""
        try:
            return await self.run_on(name, work)
        except BaseException as error:
            failure = format_error(error)
            raise
        finally:
            if self.event_log is not None:
                record = OperationEvent(name, operation, cid, started, self.clock.now, failure)
                self.event_log.record_operation(record)

    async def import_content(
        self,
        name: str,
        cid: str,
        size: int,
        *,
        tag: str = "",
        content: bytes | None = None,
        **options: object,
    ) -> ImportResult:
        """Imports `size` random bytes (or `content`) as `cid`, the same at each call, and
        remembers them."""
        content = self._generate_content(cid, tag, size) if content is None else content
        self._imports += 1
        path = self.machines[name].put_file(f"import-{self._imports}", content)
        request = ImportRequest(path=path, cid=cid, tag=tag, **options)  # type: ignore[arg-type]
        self.oracle.begin_import((cid, tag), content)
        result = await self._run_operation(
            name, "import", cid, lambda node: node.import_file(request)
        )
        self.oracle.acknowledge_import((cid, tag))
        return result

    async def import_stream(
        self, name: str, cid: str, size: int, *, chunk_bytes: int, interval_s: float
    ) -> ImportResult:
        """The same from a stream, whose chunks come slowly."""
        content = self._generate_content(cid, "", size)

        async def chunks() -> AsyncGenerator[bytes, None]:
            for offset in range(0, size, chunk_bytes):
                yield content[offset : offset + chunk_bytes]
                await trio.sleep(interval_s)

        async def work(node: SimNode) -> ImportResult:
            async with aclosing(chunks()) as stream:
                return await node.import_file(ImportRequest(path=None, cid=cid), stream)

        self.oracle.begin_import((cid, ""), content)
        result = await self._run_operation(name, "import", cid, work)
        self.oracle.acknowledge_import((cid, ""))
        return result

    async def import_tree(self, name: str, cid: str, tree: Tree) -> ImportResult:
        """Imports a folder that holds `tree`."""
        path = DATA_DIR / "import-tree"
        write_tree(self.machines[name].disk, path, tree)
        request = ImportRequest(path=path, cid=cid)
        result = await self._run_operation(
            name, "import", cid, lambda node: node.import_file(request)
        )
        self.oracle.record_tree_import(
            (cid, ""), tree, *await self.run_on(name, partial(_read_tree, cid))
        )
        self.oracle.acknowledge_import((cid, ""))
        return result

    async def stat(self, name: str, cid: str, *, timeout_s: float = 10.0) -> StatResult:
        """`stat` on a node."""
        query = TaskQuery(cid)
        return await self._run_operation(
            name, "stat", cid, lambda node: node.stat(query, timeout_s=timeout_s)
        )

    async def export(
        self,
        name: str,
        cid: str,
        *,
        timeout_s: float = EXPORT_TIMEOUT_S,
        sync: bool = False,
        progress: Callable[[Progress], None] | None = None,
    ) -> ExportResult:
        """`export` on a node: its output is what was imported, or if it fails not there. With
        `sync` the node is a holder whom the replicas may count on."""
        self._exports += 1
        path = DATA_DIR / f"export-{self._exports}"
        machine = self.machines[name]
        with machine.disk.suspend_faults():
            machine.disk.make_dirs(DATA_DIR)
        request = ExportRequest(task=TaskQuery(cid), path=path, timeout_s=timeout_s, sync=sync)
        with self.oracle.track_output(name, path, (cid, "")) as output:
            try:
                result = await self._run_operation(
                    name, "export", cid, lambda node: node.export(request, progress=progress)
                )
            except GossipcacheError:
                if self.oracle.verify_output(output, machine.disk):
                    self.report_violation(
                        f"the export of {cid} on {name} failed and left its output"
                    )
                raise
            if not self.oracle.verify_output(output, machine.disk):
                self.report_violation(f"the export of {cid} on {name} left no output")
        with machine.disk.suspend_faults():
            machine.disk.remove(path)
        return result

    async def import_many(
        self, name: str, cids: Sequence[str], size: int
    ) -> dict[str, BatchItemResult]:
        """Imports `size` random bytes each as `cids`, by one request, and remembers them; what
        came of each before the request ended, or the node."""
        requests: list[ImportRequest] = []
        for cid in cids:
            content = self._generate_content(cid, "", size)
            self._imports += 1
            path = self.machines[name].put_file(f"import-{self._imports}", content)
            self.oracle.begin_import((cid, ""), content)
            requests.append(ImportRequest(path=path, cid=cid))
        outcomes: dict[str, BatchItemResult] = {}

        def on_outcome(number: int, outcome: BatchItemResult) -> None:
            outcomes[cids[number]] = outcome
            if not isinstance(outcome, GossipcacheError):
                self.oracle.acknowledge_import((cids[number], ""))

        description = f"{len(cids)} tasks"
        await self._run_operation(
            name, "import", description, lambda node: node.import_files(requests, on_outcome)
        )
        return outcomes

    async def export_many(self, name: str, cids: Sequence[str]) -> dict[str, BatchItemResult]:
        """Exports tasks by one request: each output is what was imported, or not there."""
        machine = self.machines[name]
        with machine.disk.suspend_faults():
            machine.disk.make_dirs(DATA_DIR)
        outcomes: dict[str, BatchItemResult] = {}
        requests: list[ExportRequest] = []
        with ExitStack() as stack:
            outputs: list[ExportOutput] = []
            for cid in cids:
                self._exports += 1
                path = DATA_DIR / f"export-{self._exports}"
                requests.append(ExportRequest(task=TaskQuery(cid), path=path))
                outputs.append(stack.enter_context(self.oracle.track_output(name, path, (cid, ""))))

            def on_outcome(number: int, outcome: BatchItemResult) -> None:
                outcomes[cids[number]] = outcome
                is_whole = self.oracle.verify_output(outputs[number], machine.disk)
                if is_whole == isinstance(outcome, GossipcacheError):
                    self.report_violation(
                        f"the export of {cids[number]} on {name} and its output differ"
                    )

            description = f"{len(cids)} tasks"
            await self._run_operation(
                name, "export", description, lambda node: node.export_files(requests, on_outcome)
            )
        with machine.disk.suspend_faults():
            for request in requests:
                machine.disk.remove(request.path)
        return outcomes

    async def delete(self, name: str, cid: str, **options: object) -> DeleteResult:
        """`delete` on a node."""
        request = DeleteRequest(task=TaskQuery(cid), **options)  # type: ignore[arg-type]
        if request.local:
            return await self._run_operation(name, "drop", cid, lambda node: node.delete(request))
        self.oracle.begin_delete((cid, ""))
        result = await self._run_operation(name, "delete", cid, lambda node: node.delete(request))
        keys = Counter(machine.identity.node_id.hex() for machine in self.machines.values())
        # Of two machines with one key nobody knows which one has confirmed.
        confirmed = {self.name_of(node) for node in result.confirmed if keys[node] == 1}
        self.oracle.acknowledge_delete((cid, ""), confirmed)
        return result

    def _generate_content(self, cid: str, tag: str, size: int) -> bytes:
        return self.streams.create(f"content/{cid}/{tag}").randbytes(size)

    async def locate_record(self, name: str, cid: str) -> tuple[str, list[str], list[str]]:
        """The machines of a task's owner and replicas, on one node's view, and all others that
        run."""

        async def query_ring(node: SimNode) -> tuple[str, list[str], list[str]]:
            found = node.ring(TaskQuery(cid))
            if found.owner is None:
                raise NotReady("this node knows no scheduler")
            owner, *replicas = map(self.name_of, (found.owner, *found.replicas))
            others = [other for other in self.running_names() if other not in (owner, *replicas)]
            return owner, replicas, others

        return await self.run_on(name, query_ring)

    def alive_members(self, name: str) -> set[str]:
        """The machines that a node sees alive."""
        members = self.node(name).services.membership.members()
        return {self.name_of(other.node_id.hex()) for other in members if other.state == "alive"}

    def has_converged(self) -> bool:
        """Whether all running nodes see exactly each other, and alike. Suspects count as alive."""
        up = self.running_names()
        if not all(self.machines[name].has_started for name in up):
            return False
        views = [self.node(name).services.membership for name in up]
        if len({view.digest for view in views}) > 1:
            return False
        live = [member.node_id.hex() for member in views[0].members() if member.is_live]
        return sorted(map(self.name_of, live)) == sorted(up)

    def nodes_not_seeing(self, name: str) -> list[str]:
        """The running nodes in whose view a machine's node is neither alive nor suspect."""
        node = self.machines[name].identity.node_id
        return [
            viewer
            for viewer in self.running_names()
            if viewer != name and not self.node(viewer).services.membership.is_alive(node)
        ]

    def sum_metric(self, metric: str) -> float:
        """The sum of a counter over all running nodes."""
        return sum(self.node(name).metrics.value(metric) for name in self.running_names())

    def _count_schedulers(self, name: str) -> int:
        return len(self.node(name).services.membership.ring().members)

    async def wait_for(
        self,
        description: str,
        predicate: Callable[[], bool],
        within_s: float,
        poll_interval_s: float = 0.05,
    ) -> float:
        """Waits until `holds()`, and returns how long that took. Raises `AssertionError` if it does
        not in time."""
        started = self.clock.now
        while not predicate():
            assert self.clock.now - started <= within_s, f"not within {within_s:g} s: {description}"
            await trio.sleep(poll_interval_s)
        return round(self.clock.now - started, 3)

    async def expect_eventually(
        self,
        description: str,
        predicate: Callable[[], bool],
        within_s: float,
        poll_interval_s: float = 0.1,
    ) -> bool:
        """The same, but reports a violation and goes on; notes the time as a metric."""
        try:
            self.metrics[f"{description} after s"] = await self.wait_for(
                description, predicate, within_s, poll_interval_s
            )
        except AssertionError as timeout:
            self.report_violation(str(timeout))
            return False
        return True

    async def wait_converged(self, count: int, within_s: float = 60.0) -> bool:
        """Waits until every running node sees exactly the running nodes alive."""
        assert len(self.running_names()) == count, f"{self.running_names()} run, not {count}"
        return await self.expect_eventually(
            "all views agree",
            lambda: all(
                self.alive_members(name) == set(self.running_names())
                for name in self.running_names()
            ),
            within_s,
        )


async def _read_tree(cid: str, node: SimNode) -> tuple[bytes, bytes]:
    """The tar of a tree, and what its pieces are cut from."""
    async with node.open_reader(TaskQuery(cid), local=True) as reader:
        tar = b"".join([chunk async for chunk in reader.iter_chunks()])
    store = node.services.store
    file = store.open_data(store.require(derive_task_id(cid, "")).signed)
    stored = file.read_at(0, file.size())
    file.close()
    return tar, stored
