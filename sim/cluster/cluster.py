"""The simulated cluster and the client operations that scenarios run on it."""

from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, aclosing, closing
from dataclasses import replace
from functools import partial

import trio

from gossipcache.dht.records.task_record import TaskRecord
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
from gossipcache.protocol.manifest import SignedManifest
from gossipcache.requests import (
    DELETE_TIMEOUT_S,
    CopyRequest,
    DeleteRequest,
    ExportRequest,
    ImportRequest,
    TaskQuery,
)
from gossipcache.system.work_queue import Job
from gossipcache.transfer.store.rows import Blob
from sim.cluster.client import SimNode
from sim.cluster.error_log import format_error
from sim.cluster.event_log import OperationEvent
from sim.cluster.fleet import HOME, PIECE_BYTES, PORT, Fleet, Violation
from sim.cluster.history import Mutation
from sim.cluster.light_transport import ARRIVED_PIECE_BYTES
from sim.cluster.machine import DATA_DIR
from sim.cluster.oracle import ExportOutput, TaskKey, Tree, write_tree
from sim.cluster.preload import preload_members

__all__ = ["EXPORT_TIMEOUT_S", "HOME", "PIECE_BYTES", "PORT", "SimCluster", "Violation"]


EXPORT_TIMEOUT_S = 120.0


class SimCluster(Fleet):
    """A `Fleet` with client operations whose results are checked by the oracle."""

    _export_count = 0
    _import_count = 0

    async def start_cluster(self, count: int, **overrides: object) -> None:
        """Start `count` nodes and wait until they have converged and all joined the ring.

        `overrides` are applied to each node's `NodeConfig`.
        """
        for _ in range(count):
            self.add_machine(**overrides)  # type: ignore[arg-type]
        await self.start_all(self.machines)
        await self.wait_converged(count)
        await self.expect_eventually("all schedulers on the ring", self.has_full_ring, 60.0)

    async def start_all(self, names: Iterable[str]) -> None:
        """Start the named nodes concurrently."""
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
        """Add `count` running nodes with preloaded membership, skipping the join protocol.

        Args:
            count: Number of nodes to add.
            schedulers: How many of them get the scheduler role. Defaults to all.
            zones: Zones to assign in round-robin order.
            **overrides: Fields to set in each node's `NodeConfig`.
        """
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
        await trio.sleep(0.01)  # Let every node become active.
        services = [self.node(machine.name).services.membership for machine in added]
        members = [service.me for service in services]
        for machine, service, join in zip(added, services, seeds, strict=True):
            preload_members(service, members)
            machine.config = replace(machine.config, join=join)

    @property
    def expected_contents(self) -> dict[TaskKey, bytes]:
        """The content that was last imported under each name."""
        return self.oracle.model.contents

    # Client operations

    async def _run_operation[R](
        self, name: str, operation: str, cid: str, work: Callable[[SimNode], Awaitable[R]]
    ) -> R:
        async def work_in_turn(node: SimNode) -> R:
            job = Job()
            await node.request_queue.enter(job)
            try:
                return await work(node)
            finally:
                node.request_queue.leave(job)

        started, failure = self.clock.now, ""
        try:
            return await self.run_on_node(name, work_in_turn)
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
        """Import `content` as `cid` and record it in the oracle.

        The default content is `size` pseudorandom bytes derived from the seed, `cid` and `tag`.
        """
        content = self._generate_content(cid, tag, size) if content is None else content
        self._import_count += 1
        path = self.machines[name].write_user_file(f"import-{self._import_count}", content)
        request = ImportRequest(path=path, cid=cid, tag=tag, **options)  # type: ignore[arg-type]
        write = self.oracle.begin_import((cid, tag), content)
        return await self._run_write(name, "import", cid, write, lambda n: n.import_file(request))

    async def copy(self, name: str, source: str, cid: str, *, move: bool = False) -> ImportResult:
        """Run `cp --replace` or `mv --replace` on the named node."""
        request = CopyRequest(TaskQuery(source), cid, replace=True, move=move)
        write = self.oracle.begin_write((cid, ""), (source, ""))
        if not move:
            return await self._run_write(name, "cp", cid, write, lambda node: node.copy(request))
        with self.oracle.track_mutation(self.oracle.begin_delete((source, ""))) as delete:
            result = await self._run_write(name, "mv", cid, write, lambda node: node.copy(request))
            delete.is_provisional = not result.record_copies
            self.oracle.acknowledge_delete((source, ""), delete, set())
        return result

    async def rollback(self, name: str, cid: str) -> ImportResult:
        """Run `rollback` on the named node."""
        write, query = self.oracle.begin_write((cid, "")), TaskQuery(cid)
        return await self._run_write(name, "rollback", cid, write, lambda n: n.rollback(query))

    async def _run_write(
        self,
        name: str,
        operation: str,
        cid: str,
        write: Mutation,
        work: Callable[[SimNode], Awaitable[ImportResult]],
    ) -> ImportResult:
        write.machine = name
        with self.oracle.track_mutation(write):
            result = await self._run_operation(name, operation, cid, work)
            self.oracle.acknowledge_write(write, result)
        return result

    async def import_stream(
        self, name: str, cid: str, size: int, *, chunk_bytes: int, interval_s: float
    ) -> ImportResult:
        """Import pseudorandom content from a stream that yields a chunk every `interval_s`."""
        content = self._generate_content(cid, "", size)

        async def chunks() -> AsyncGenerator[bytes]:
            for offset in range(0, size, chunk_bytes):
                yield content[offset : offset + chunk_bytes]
                await trio.sleep(interval_s)

        async def work(node: SimNode) -> ImportResult:
            async with aclosing(chunks()) as stream:
                return await node.import_file(ImportRequest(path=None, cid=cid), stream)

        write = self.oracle.begin_import((cid, ""), content)
        return await self._run_write(name, "import", cid, write, work)

    async def import_tree(
        self, name: str, cid: str, tree: Tree, *, replace: bool = False
    ) -> ImportResult:
        """Write `tree` to the node's disk and import it as a directory."""
        path = DATA_DIR / "import-tree"
        disk = self.machines[name].disk
        if disk.stat(path) is not None:
            disk.remove(path)
        write_tree(disk, path, tree)
        request = ImportRequest(path=path, cid=cid, replace=replace)
        result = await self._run_operation(
            name, "import", cid, lambda node: node.import_file(request)
        )
        tar, stored = await self.run_on_node(name, partial(_read_tree, cid))
        self.oracle.record_tree_import(result, tree, tar, stored)
        return result

    async def stat(self, name: str, cid: str, *, timeout_s: float = 10.0) -> StatResult:
        """Run `stat` on the named node."""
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
        link: bool = False,
        progress: Callable[[Progress], None] | None = None,
    ) -> ExportResult:
        """Export `cid` on the named node and verify the output.

        A successful export must produce a current version, and a failed one must leave no
        output. If `sync` is set, wait until the node's copy is durable.
        """
        self._export_count += 1
        path = DATA_DIR / f"export-{self._export_count}"
        machine = self.machines[name]
        with machine.disk.suspend_faults():
            machine.disk.make_dirs(DATA_DIR)
        request = ExportRequest(TaskQuery(cid), path, link=link, timeout_s=timeout_s, sync=sync)
        check_version = self._begin_read(name, cid)
        with self.oracle.track_output(name, path, (cid, "")) as output:
            try:
                result = await self._run_operation(
                    name, "export", cid, lambda n: n.export(request, progress=progress)
                )
            except GossipcacheError:
                if self.oracle.verify_output(output, machine.disk):
                    self.report_violation(f"failed export of {cid} on {name} left output behind")
                raise
            check_version(result.version, result.digest)
            output.digest = result.digest
            if not self.oracle.verify_output(output, machine.disk):
                self.report_violation(f"successful export of {cid} on {name} produced no output")
        with machine.disk.suspend_faults():
            machine.disk.remove(path)
        return result

    async def read_ranges(
        self,
        name: str,
        cid: str,
        ranges: Sequence[tuple[float, int]],
        *,
        pause_s: float = 0.0,
        timeout_s: float = EXPORT_TIMEOUT_S,
        on_open: Callable[[SignedManifest], None] = lambda signed: None,
    ) -> None:
        """Read ranges through one reader, and check that all belong to one current version.

        Each range is a position, as a fraction of the size, and a length in bytes. The reader
        pauses before each of them, and downloads only the pieces that it needs.
        """
        check_version = self._begin_read(name, cid)

        async def read(node: SimNode) -> None:
            query = TaskQuery(cid)
            async with node.open_reader(query, prefetch=False, timeout_s=timeout_s) as reader:
                on_open(reader.signed)
                content = check_version(reader.signed.manifest.generation, reader.digest)
                for position, count in ranges:
                    await trio.sleep(pause_s)
                    offset = int(position * reader.size)
                    data = await reader.read(offset, count)
                    if content is not None and data != content[offset : offset + count]:
                        self.report_violation(f"a read of {cid!r} on {name} returned wrong bytes")

        await self._run_operation(name, "read", cid, read)

    def _begin_read(self, name: str, cid: str) -> Callable[[int, str], bytes | None]:
        """Return a function that checks the version and digest that a read starting now reports."""
        floor = self.oracle.model.histories[cid, ""].floor
        # A node that gets no response from the schedulers in time falls back to its own copy.
        cut_off_at = self.clock.now + self.machines[name].config.records.request_timeout_s

        def check_version(version: int, digest: str) -> bytes | None:
            lowest = floor if self.clock.now < cut_off_at else 0
            return self.oracle.check_version((cid, ""), "a read", version, digest, lowest)

        return check_version

    async def import_many(
        self, name: str, cids: Sequence[str], size: int
    ) -> dict[str, BatchItemResult]:
        """Import `size` pseudorandom bytes under each of `cids` in one batch request.

        Returns the per-item results, keyed by cid.
        """
        requests: list[ImportRequest] = []
        writes: list[Mutation] = []
        for cid in cids:
            content = self._generate_content(cid, "", size)
            self._import_count += 1
            path = self.machines[name].write_user_file(f"import-{self._import_count}", content)
            writes.append(self.oracle.begin_import((cid, ""), content))
            requests.append(ImportRequest(path=path, cid=cid))
        outcomes: dict[str, BatchItemResult] = {}

        def on_outcome(number: int, outcome: BatchItemResult) -> None:
            outcomes[cids[number]] = outcome
            with self.oracle.track_mutation(writes[number]) as write:
                if isinstance(outcome, ImportResult):
                    self.oracle.acknowledge_write(write, outcome)

        description = f"{len(cids)} tasks"
        await self._run_operation(
            name, "import", description, lambda node: node.import_files(requests, on_outcome)
        )
        return outcomes

    async def export_many(self, name: str, cids: Sequence[str]) -> dict[str, BatchItemResult]:
        """Export `cids` in one batch request and check that each output is correct or absent."""
        machine = self.machines[name]
        with machine.disk.suspend_faults():
            machine.disk.make_dirs(DATA_DIR)
        outcomes: dict[str, BatchItemResult] = {}
        requests: list[ExportRequest] = []
        with ExitStack() as stack:
            outputs: list[ExportOutput] = []
            for cid in cids:
                self._export_count += 1
                path = DATA_DIR / f"export-{self._export_count}"
                requests.append(ExportRequest(task=TaskQuery(cid), path=path))
                outputs.append(stack.enter_context(self.oracle.track_output(name, path, (cid, ""))))

            def on_outcome(number: int, outcome: BatchItemResult) -> None:
                outcomes[cids[number]] = outcome
                has_output = self.oracle.verify_output(outputs[number], machine.disk)
                if has_output == isinstance(outcome, GossipcacheError):
                    self.report_violation(
                        f"export result for {cids[number]} on {name} contradicts its output"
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
        """Run `delete` on the named node and record the outcome in the oracle."""
        request = DeleteRequest(task=TaskQuery(cid), **options)  # type: ignore[arg-type]
        if request.local:
            self.oracle.model.local_deletions.add((name, (cid, "")))
            return await self._run_operation(name, "drop", cid, lambda node: node.delete(request))
        with self.oracle.track_mutation(self.oracle.begin_delete((cid, ""))) as delete:
            result = await self._run_operation(name, "delete", cid, lambda n: n.delete(request))
        delete.is_provisional = not result.record_copies
        keys = Counter(machine.identity.node_id.hex() for machine in self.machines.values())
        # If two machines share a key, we cannot tell which of them confirmed.
        dropped = [copy.node for copy in result.copies if copy.dropped]
        confirmed = {self.name_of(node) for node in dropped if keys[node] == 1}
        self.oracle.acknowledge_delete((cid, ""), delete, confirmed)
        return result

    async def delete_folder(self, name: str, prefix: str) -> dict[str, DeleteResult]:
        """Delete one page of names in a batch, which waits for no holder. Raises any failure."""
        listing = await self.run_on_node(name, lambda node: node.list_cluster_tasks(prefix, None))
        requests = [
            DeleteRequest(TaskQuery(entry.name), record_version=entry.version)
            for entry in listing.entries
        ]
        deletes = [self.oracle.begin_delete((entry.name, "")) for entry in listing.entries]
        with ExitStack() as stack:
            for delete in deletes:
                stack.enter_context(self.oracle.track_mutation(delete))
            outcomes = await self.run_on_node(
                name, lambda node: node.delete_many(requests, DELETE_TIMEOUT_S)
            )
        results = {}
        for entry, delete, outcome in zip(listing.entries, deletes, outcomes, strict=True):
            if isinstance(outcome, GossipcacheError):
                raise outcome
            self.oracle.acknowledge_delete((entry.name, ""), delete, set())
            results[entry.name] = outcome
        return results

    def _generate_content(self, cid: str, tag: str, size: int) -> bytes:
        return self.streams.create(f"content/{cid}/{tag}").randbytes(size)

    async def find_record_replicas(self, name: str, cid: str) -> tuple[str, list[str], list[str]]:
        """Return a task's owner, its replicas and the other running nodes, as seen by `name`."""

        async def query_ring(node: SimNode) -> tuple[str, list[str], list[str]]:
            found = node.services.status.describe_ring(TaskQuery(cid))
            if found.owner is None:
                raise NotReady("no schedulers are known")
            owner, *replicas = map(self.name_of, (found.owner, *found.replicas))
            others = [other for other in self.running_names() if other not in (owner, *replicas)]
            return owner, replicas, others

        return await self.run_on_node(name, query_ring)

    def find_blob(self, name: str, cid: str, tag: str = "") -> Blob | None:
        """Return the blob that the named node stores as the current version of a task."""
        catalog = self.node(name).services.store.catalog
        reference = catalog.find_current(derive_task_id(cid, tag))
        return None if reference is None else catalog.get_blob(reference.blob_id)

    def find_newest_record(self, cid: str, tag: str = "") -> TaskRecord | None:
        """Return the newest record that any running replica has accepted for a task."""
        task_id = derive_task_id(cid, tag)
        records = [
            self.node(name).services.record_server.get_record(task_id)
            for name in self.serving_names()
        ]
        return max(filter(None, records), key=lambda record: record.version, default=None)

    def list_holders(self, signed: SignedManifest) -> list[str]:
        """Return the running nodes that have a durable copy of this version, under its name."""
        indexes = {name: self.node(name).services.store.catalog for name in self.serving_names()}
        return [
            name
            for name, index in indexes.items()
            if index.is_referenced(signed.blob_id, signed.task_id)
            and index.get_blob(signed.blob_id).state == "complete"
        ]

    def serving_names(self) -> list[str]:
        """Return the running nodes that have finished starting."""
        return [name for name, machine in self.machines.items() if machine.has_started]

    def alive_members(self, name: str) -> set[str]:
        """Return the names of the members that the given node considers alive."""
        members = self.node(name).services.membership.members()
        return {self.name_of(other.node_id.hex()) for other in members if other.state == "alive"}

    def has_converged(self) -> bool:
        """Return whether all running nodes share one view that lists exactly those nodes.

        Suspected members count as alive.
        """
        up = self.running_names()
        if not all(self.machines[name].has_started for name in up):
            return False
        views = [self.node(name).services.membership for name in up]
        if len({view.digest for view in views}) > 1:
            return False
        live = [member.node_id.hex() for member in views[0].members() if member.is_live]
        return sorted(map(self.name_of, live)) == sorted(up)

    def nodes_considering_down(self, name: str) -> list[str]:
        """Return the running nodes that consider `name` neither alive nor suspect."""
        node = self.machines[name].identity.node_id
        return [
            viewer
            for viewer in self.running_names()
            if viewer != name and not self.node(viewer).services.membership.is_alive(node)
        ]

    def sum_metric(self, metric: str) -> int:
        """Sum a counter over all of its labels and all running nodes."""
        return sum(self.node(name).metrics.value(metric) for name in self.running_names())

    def count_arrived_piece_bytes(self, names: Iterable[str]) -> int:
        """Sum the piece bytes that have reached the nodes over the light transport."""
        return sum(ARRIVED_PIECE_BYTES.get(self.node(name).metrics, 0) for name in names)

    def has_full_ring(self) -> bool:
        """Return whether every running node has all running nodes on its ring."""
        names = self.running_names()
        rings = (self.node(name).services.membership.ring() for name in names)
        return all(len(ring.members) == len(names) for ring in rings)

    async def wait_for(
        self,
        description: str,
        predicate: Callable[[], bool],
        within_s: float,
        poll_interval_s: float = 0.05,
    ) -> float:
        """Poll until `predicate` is true and return the elapsed virtual time.

        Raises `AssertionError` after `within_s` seconds.
        """
        started = self.clock.now
        while not predicate():
            assert self.clock.now - started <= within_s, (
                f"timed out after {within_s:g} s: {description}"
            )
            await trio.sleep(poll_interval_s)
        return round(self.clock.now - started, 3)

    async def expect_eventually(
        self,
        description: str,
        predicate: Callable[[], bool],
        within_s: float,
        poll_interval_s: float = 0.1,
    ) -> bool:
        """Wait for `predicate` and return whether it became true in time.

        The elapsed time is recorded as a metric. A timeout is reported as a violation and does not
        abort the scenario.
        """
        try:
            self.metrics[f"{description} after s"] = await self.wait_for(
                description, predicate, within_s, poll_interval_s
            )
        except AssertionError as timeout:
            self.report_violation(str(timeout))
            return False
        return True

    async def forget_stopped_machines(self) -> None:
        """Wait until the stopped machines are declared dead, and run `cluster forget` on them."""
        running = self.running_names()
        if not await self.wait_converged(len(running)):
            return
        live = {self.node(name).services.node_id for name in running}
        stopped = {machine.identity.node_id for machine in self.machines.values()} - live
        names = [node.hex() for node in sorted(stopped)]
        await self.run_on_node(running[0], lambda node: node.services.forgetter.forget(names))

    async def wait_converged(self, count: int, within_s: float = 60.0) -> bool:
        """Wait until every running node considers exactly the running nodes alive."""
        assert len(self.running_names()) == count, f"expected {count} running nodes"
        return await self.expect_eventually(
            "membership converged",
            lambda: all(
                self.alive_members(name) == set(self.running_names())
                for name in self.running_names()
            ),
            within_s,
        )


async def _read_tree(cid: str, node: SimNode) -> tuple[bytes, bytes]:
    """Return a directory task's tar archive and the stored bytes that its pieces cover."""
    async with node.open_reader(TaskQuery(cid), local=True) as reader:
        tar = b"".join([chunk async for chunk in reader.iter_chunks()])
        with closing(node.services.store.reader.open(reader.signed.blob_id)) as file:
            return tar, file.read_at(0, file.size())
