"""Run commands one at a time, and record their results in a `CausalHistory` for each name."""

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio
from blake3 import blake3

from gossipcache.errors import Conflict, EntryNotFound, GossipcacheError, NotPermitted, TimedOut
from gossipcache.model.ids import derive_task_id
from gossipcache.model.results import DeleteResult, ImportResult
from sim.cluster.client import SimNode
from sim.cluster.cluster import SimCluster
from sim.cluster.invariants.causality import CausalHistory, Write
from sim.cluster.machine import NodeKilled

FILE_BYTES = 100
PATIENCE_S = 40.0
"""How long a user waits before interrupting a command."""
TIMEOUT_S = 10.0
"""The `--timeout` of exports, which also wait for holders."""
_REFUSALS = (Conflict, NotPermitted, EntryNotFound)
"""The errors after which a write has certainly not taken effect."""

_log = logging.getLogger(__name__)


@dataclass
class _Outcome[R]:
    result: R | None = None
    error: Exception | None = None
    epoch: int = 0
    """The node's epoch, or 0 if it changed during the command."""


class RecordedClient:
    """The user of all machines.

    Attributes:
        on_failure: Called with the machine, the command and the error, unless that is a refusal.
        has_had_full_disk: Whether a node may have evicted previous versions to free space.
    """

    def __init__(self, cluster: SimCluster, cids: Iterable[str]) -> None:
        self._cluster = cluster
        self._rng = cluster.streams.get("recorded-client")
        self.histories = {cid: CausalHistory(cid, cluster.report_violation) for cid in cids}
        self.on_failure: Callable[[str, str, Exception], None] = lambda *_: None
        self.has_had_full_disk = False
        self._last_contents: dict[tuple[str, str], bytes] = {}
        """What each machine has last imported or exported under each name."""
        self._write_count = 0

    def record_connections(self) -> None:
        """Note which machines can talk to each other. Call this before every fault."""
        cluster = self._cluster
        running = [cluster.machines[name] for name in cluster.running_names()]
        for _ in running:  # News may take several hops.
            for one in running:
                near = [two.name for two in running if not cluster.fabric.is_cut(one.ip, two.ip)]
                for history in self.histories.values():
                    history.connect(near)

    # Commands

    async def import_new(self, machine: str, cid: str, *, replace: bool) -> None:
        """Import content that no other write has."""
        await self._import(machine, cid, self._rng.randbytes(FILE_BYTES), replace=replace)

    async def import_again(self, machine: str, cid: str) -> None:
        """Import the content that this machine has last seen, without `--replace`."""
        content = self._last_contents.get((machine, cid))
        if content is not None:
            await self._import(machine, cid, content, replace=False)

    async def _import(self, machine: str, cid: str, content: bytes, *, replace: bool) -> None:
        command = "replace" if replace else "import"
        work = partial(
            self._cluster.import_content, machine, cid, 0, content=content, replace=replace
        )
        outcome = await self._run(machine, f"{command} {cid}", work)
        self._add_write(machine, cid, command, outcome, f"blake3:{blake3(content).hexdigest()}")
        if outcome.result is not None:
            self._last_contents[machine, cid] = content

    async def copy(self, machine: str, source: str, cid: str, *, move: bool) -> None:
        """Run `cp --replace` or `mv --replace`."""
        work = partial(self._cluster.copy, machine, source, cid, move=move)
        outcome = await self._run(machine, f"{'mv' if move else 'cp'} {source} {cid}", work)
        if outcome.result is not None:
            self.histories[source].add_read(machine, outcome.result.digest, 0, 0, is_stored=False)
        self._add_write(machine, cid, "cp", outcome)
        if move and not isinstance(outcome.error, _REFUSALS):
            # The result does not say whether a quorum has confirmed the deletion too.
            deletion = self._create_write(machine, "delete", None)
            deletion.is_acknowledged = outcome.result is not None
            self.histories[source].add_write(deletion)

    async def rollback(self, machine: str, cid: str) -> None:
        work = partial(self._cluster.rollback, machine, cid)
        outcome = await self._run(machine, f"rollback {cid}", work)
        if outcome.result is not None:
            epoch = outcome.epoch if outcome.result.record_copies else 0
            self.histories[cid].check_rollback(machine, outcome.result.digest, epoch)
        elif isinstance(outcome.error, EntryNotFound) and not self.has_had_full_disk:
            self.histories[cid].check_rollback(machine, None, 0)
        self._add_write(machine, cid, "rollback", outcome)

    async def delete(self, machine: str, cid: str) -> None:
        work = partial(self._cluster.delete, machine, cid)
        outcome = await self._run(machine, f"delete {cid}", work)
        if isinstance(outcome.error, EntryNotFound):
            self.histories[cid].add_read(machine, None, 0, 0, is_stored=False)
        self._add_write(machine, cid, "delete", outcome)

    async def export(self, machine: str, cid: str) -> None:
        """Read a name, which makes the machine one of its holders."""
        cluster, history = self._cluster, self.histories[cid]
        work = partial(cluster.export, machine, cid, timeout_s=TIMEOUT_S, sync=True)
        outcome = await self._run(machine, f"export {cid}", work)
        result = outcome.result
        if isinstance(outcome.error, EntryNotFound):
            history.add_read(machine, None, 0, 0, is_stored=False)
        if result is None:
            return
        contents = cluster.oracle.model.histories[cid, ""].collect_contents()
        self._last_contents[machine, cid] = contents[result.digest]
        epoch = 0 if result.warnings else outcome.epoch
        is_stored = not cluster.machines[machine].disk.medium.defects
        history.add_read(machine, result.digest, result.version, epoch, is_stored=is_stored)

    async def check_outcomes(self, machine: str) -> None:
        """Check every name and its conflict copies. All replays must have ended."""
        cluster = self._cluster
        listing = await cluster.run_on_node(machine, lambda node: node.list_cluster_tasks())
        epoch = cluster.node(machine).services.records.epoch
        for cid, history in self.histories.items():
            copies = [task.digest for task in listing.entries if task.name == cid and task.tag]
            digest, version = None, 0
            with suppress(EntryNotFound):
                found = await cluster.export(machine, cid)
                digest, version = found.digest, found.version
            _log.info("%s ends up as %s, with the conflict copies %s", cid, digest, copies)
            history.check_outcome(digest, version, epoch, copies)
        cluster.metrics["conflict copies"] = sum(bool(task.tag) for task in listing.entries)

    # Recording

    async def _run[R](
        self, machine: str, command: str, work: Callable[[], Awaitable[R]]
    ) -> _Outcome[R]:
        records = self._cluster.node(machine).services.records
        outcome, epoch = _Outcome[R](), records.epoch
        _log.info("%s: %s", machine, command)
        try:
            with trio.fail_after(PATIENCE_S):
                outcome.result = await work()
        except trio.TooSlowError:
            outcome.error = TimedOut("the user has interrupted the command")
            with suppress(NodeKilled):
                await self._cluster.run_on_node(machine, self._wait_for_publishes)
        except (GossipcacheError, NodeKilled, OSError) as error:
            outcome.error = error
        _log.info("%s: %s: %r", machine, command, outcome.result or outcome.error)
        self.record_connections()
        outcome.epoch = epoch if epoch == records.epoch else 0
        if outcome.error is not None and not isinstance(outcome.error, _REFUSALS):
            self.on_failure(machine, command, outcome.error)
        return outcome

    async def _wait_for_publishes(self, node: SimNode) -> None:
        """Wait for a write that a hung disk keeps running, because commands must not overlap."""
        for cid in self.histories:
            async with node.services.copier.publisher.get_lock(derive_task_id(cid, "")):
                pass

    def _create_write(self, machine: str, command: str, digest: str | None) -> Write:
        self._write_count += 1
        _log.info("%s: this is write #%d", machine, self._write_count)
        return Write(self._write_count, machine, command, digest)

    def _add_write(
        self,
        machine: str,
        cid: str,
        command: str,
        outcome: _Outcome[ImportResult] | _Outcome[DeleteResult],
        digest: str | None = None,
    ) -> None:
        history, result = self.histories[cid], outcome.result
        if isinstance(outcome.error, _REFUSALS):
            return
        is_confirmed = result is not None and result.record_copies > 0
        write = self._create_write(machine, command, digest)
        write.is_acknowledged = result is not None
        write.epoch = outcome.epoch if is_confirmed else 0
        if isinstance(result, ImportResult):
            write.digest, write.version = result.digest, result.version
            write.is_repeat = result.already_present
        if result is not None and not is_confirmed:
            metrics = self._cluster.metrics
            metrics["provisional writes"] = metrics.get("provisional writes", 0) + 1
        history.add_write(write)
