"""Write, delete and roll back names without a quorum, and check how the writes are replayed.

All nodes have the default settings. `sim.cluster.invariants.causality` judges the results.
"""

import logging
from contextlib import suppress

import trio

from gossipcache.dht.records.offers import REPLAY_PERIOD_S
from gossipcache.errors import GossipcacheError, NodeUnreachable
from sim.cluster.error_log import format_error
from sim.cluster.machine import NodeKilled
from sim.faults import (
    AnyFault,
    ClockSkew,
    ClockStepBack,
    ClockStepForward,
    DiskFull,
    Kill,
    Partition,
    PowerLoss,
    Restart,
    SlowSync,
)
from sim.harness.scenario import ScenarioContext, scenario
from sim.scenarios.helpers.partitions import find_unrecovered
from sim.scenarios.helpers.recorded_client import RecordedClient

PREFIX = "jobs/"
"""What a peer may write, unless it is read-only."""
MODEL, BACKUP = "jobs/model", "jobs/backup"
"""The names that only one machine writes."""
SHARED = "jobs/shared"
"""The name that all machines write."""
CLUSTER_SIZES = {(2, 0): 10, (2, 1): 6, (3, 0): 1, (3, 1): 1, (4, 1): 1}
"""The weight of each number of trusted machines and peers."""
FAULT_WEIGHTS = {"stop": 6, "partition": 5, "full disk": 1, "hung disk": 1}
COMMAND_WEIGHTS = {
    "replace": 10, "export": 9, "delete": 3, "rollback": 3, "import": 2, "again": 2,
}  # fmt: skip
WRITER_COMMAND_WEIGHTS = COMMAND_WEIGHTS | {"cp": 2, "mv": 1}
BURST_WRITES = 9
DETECTION_S = 30.0
"""Long enough for the others to notice that a machine has stopped or started."""
"""More than a record's history holds."""
CLOCK_ERROR_S = 7200.0
FOREVER_S = 10_000.0
HANG_S = 15.0
RECOVERY_TIMEOUT_S = 120.0
SETTLE_S = 7.0
"""A holder other than the publisher waits five seconds before it replays."""

_log = logging.getLogger(__name__)


class _ReplayRun:
    """A cluster, its user and the steps that random and fixed histories have in common."""

    def __init__(
        self, ctx: ScenarioContext, trusted_count: int, peer_count: int, *, peers_write: bool
    ) -> None:
        self._faults = ctx.faults
        self.cluster = cluster = ctx.cluster
        self.trusted = [cluster.add_machine().name for _ in range(trusted_count)]
        for _ in range(peer_count):
            cluster.add_machine(admitted=("peer",), prefixes=[PREFIX] if peers_write else [])
        self.writers = list(cluster.machines) if peers_write else self.trusted
        self.client = RecordedClient(cluster, (MODEL, BACKUP, SHARED))
        self.sick_machines: set[str] = set()
        """The machines whose disks have been full or hung."""
        cluster.oracle.is_linearizable = False

    async def start(self) -> None:
        await self.cluster.start_all(self.cluster.machines)
        await self.wait_recovered()

    async def inject(self, fault: AnyFault) -> None:
        _log.info("injecting %s", fault)
        self.client.record_connections()
        if isinstance(fault, DiskFull | SlowSync):
            self.sick_machines.add(fault.node)
            self.client.has_had_full_disk |= isinstance(fault, DiskFull)
        await self._faults.inject(fault)

    async def run_command(self, machine: str, command: str, cid: str) -> None:
        client, other = self.client, BACKUP if cid == MODEL else MODEL
        match command:
            case "import" | "replace":
                await client.import_new(machine, cid, replace=command == "replace")
            case "again":
                await client.import_again(machine, cid)
            case "cp" | "mv":
                await client.copy(machine, cid, other, move=command == "mv")
            case "rollback":
                await client.rollback(machine, cid)
            case "delete":
                await client.delete(machine, cid)
            case "export":
                await client.export(machine, cid)
            case _:
                raise ValueError(f"invalid command: {command}")

    def list_offline(self, viewer: str) -> list[str]:
        """Return the trusted machines that `viewer` considers dead."""
        membership = self.cluster.node(viewer).services.membership
        machines = (self.cluster.machines[name] for name in self.trusted)
        return [item.name for item in machines if not membership.is_alive(item.identity.node_id)]

    async def forget_offline(self, machine: str) -> None:
        """Run `cluster forget` on the machines that are offline, although they will return."""
        offline = self.list_offline(machine)
        if offline:
            _log.info("%s: forget %s", machine, offline)
            self.cluster.oracle.has_rival_epochs = True
            await self.cluster.run_on_node(
                machine, lambda node: node.services.forgetter.forget(offline)
            )

    async def restart_stopped(self) -> None:
        for name, machine in self.cluster.machines.items():
            if not machine.is_up:
                await self.inject(Restart(node=name))

    async def check(self, writer: str) -> None:
        """Start all machines, wait for their replays, and check the outcome."""
        await self.restart_stopped()
        await self.wait_recovered()
        await trio.sleep(SETTLE_S)
        await self.wait_recovered()
        await self.client.check_outcomes(self.trusted[0])
        # Only a rollback shows what the records have as their previous versions.
        self.client.on_failure = self._check_rollback_failure
        for machine, cid in ((writer, MODEL), (writer, BACKUP), (self.trusted[0], SHARED)):
            await self.client.rollback(machine, cid)

    def _check_rollback_failure(self, machine: str, command: str, error: Exception) -> None:
        # A node that runs out of space evicts previous versions.
        if not (self.client.has_had_full_disk and isinstance(error, NodeUnreachable)):
            self.report_failure(machine, command, error)

    def report_failure(self, machine: str, command: str, error: Exception) -> None:
        self.cluster.report_violation(f"{command} failed on {machine}: {format_error(error)}")

    async def wait_recovered(self) -> None:
        with suppress(AssertionError):
            await self.cluster.wait_for(
                "recovery", lambda: self._find_unrecovered() is None, RECOVERY_TIMEOUT_S, 0.5
            )
        problem = self._find_unrecovered()
        assert problem is None, f"the cluster has not recovered: {problem}"

    def _find_unrecovered(self) -> str | None:
        cluster, names = self.cluster, list(self.cluster.machines)
        if any(cluster.alive_members(name) != set(names) for name in names):
            return "a machine counts as offline"
        services = [cluster.node(name).services for name in self.trusted]
        if any(len(item.record_server.ring.members) < len(services) for item in services):
            return "a scheduler is not on the ring"
        return find_unrecovered(cluster, names)


# Random histories


@scenario("replay-storm", nodes=5, light=True)
async def replay_storm(ctx: ScenarioContext) -> None:
    """Write while machines are off, cut off, forgotten or sick; no name may move back."""
    await _Storm(ctx).run()


class _Storm:
    def __init__(self, ctx: ScenarioContext) -> None:
        self._cluster = ctx.cluster
        self._rng = rng = ctx.cluster.streams.get("scenario")
        sizes = [size for size in CLUSTER_SIZES if sum(size) <= max(2, ctx.nodes)]
        (size,) = rng.choices(sizes, [CLUSTER_SIZES[size] for size in sizes])
        self._run = _ReplayRun(ctx, *size, peers_write=rng.random() < 0.5)
        self._names = list(ctx.cluster.machines)
        self._writer = rng.choice(self._run.writers)
        self._faults_end_at = 0.0
        """When the last partition or disk fault ends."""
        ctx.cluster.metrics["machines"] = len(self._names)

    async def run(self) -> None:
        run, rng = self._run, self._rng
        await run.start()
        run.client.on_failure = run.report_failure
        await run.run_command(self._writer, "import", MODEL)
        await run.run_command(rng.choice(run.writers), "import", SHARED)
        await self._run_commands(rng.randint(0, 4))
        run.client.on_failure = self._check_failure
        for _ in range(rng.choice((1, 2, 2, 3))):
            await self._run_outage()
        await trio.sleep_until(self._faults_end_at)
        await run.check(self._writer)

    async def _run_outage(self) -> None:
        """Inject a fault, and run commands before, during and after it."""
        run, rng = self._run, self._rng
        async with trio.open_nursery() as nursery:
            if rng.random() < 0.3:  # Let the fault interrupt a command.
                nursery.start_soon(self._run_commands, 1)
                await trio.sleep(rng.uniform(0.0, 0.01))
            await self._inject_fault()
        if rng.random() < 0.15:
            await self._inject_wrong_clock()
        await trio.sleep(rng.choice((0.0, 3.0, 8.0)))
        await self._run_commands(rng.randint(2, 8))
        if rng.random() < 0.35:
            await self._forget()
        await self._run_commands(rng.randint(3, 12))
        stopped = [name for name in self._names if not self._cluster.machines[name].is_up]
        if stopped and rng.random() < 0.3:
            # The machines take turns, so that those that return cannot learn what they missed.
            for name in run.trusted:
                if name not in stopped:
                    await run.inject(Kill(node=name))
            for name in stopped:
                await run.inject(Restart(node=name))
            await self._run_commands(rng.randint(3, 8))
        await self._run_last_writes()
        await run.restart_stopped()
        if rng.random() < 0.7:
            await trio.sleep_until(self._faults_end_at)
        await trio.sleep(rng.choice((0.0, 1.0, 4.0)))
        await self._run_commands(rng.choice((0, 0, 2, 4)))

    async def _run_last_writes(self) -> None:
        """End an outage with the writes that are hardest to replay: rivals and deletions."""
        run, rng = self._run, self._rng
        steps = []
        if rng.random() < 0.6:
            commands = "replace", "replace", "replace", "delete"
            steps += [(machine, rng.choice(commands), SHARED) for machine in run.writers]
        if rng.random() < 0.4:
            steps.append((self._writer, "delete", rng.choice((MODEL, MODEL, BACKUP))))
        for machine, command, cid in steps:
            if self._cluster.machines[machine].has_started:
                await run.run_command(machine, command, cid)

    async def _inject_fault(self) -> None:
        run, rng = self._run, self._rng
        (kind,) = rng.choices(list(FAULT_WEIGHTS), list(FAULT_WEIGHTS.values()))
        victims = rng.sample(run.trusted, rng.randint(1, len(run.trusted) - 1))
        victims += [name for name in self._names if name not in run.trusted and rng.random() < 0.3]
        if kind == "stop":
            for name in victims:
                await run.inject(rng.choice((Kill, Kill, PowerLoss))(node=name))
            return
        for_s = rng.uniform(12.0, 25.0)
        self._faults_end_at = max(self._faults_end_at, self._cluster.clock.now + for_s)
        if kind == "partition":
            await run.inject(Partition(island=tuple(victims), for_s=for_s))
        elif kind == "full disk":
            await run.inject(DiskFull(node=victims[0], for_s=for_s))
        else:
            await run.inject(SlowSync(node=victims[0], seconds=HANG_S, for_s=for_s))

    async def _inject_wrong_clock(self) -> None:
        rng = self._rng
        if any(machine.wall_clock.errors for machine in self._cluster.machines.values()):
            return
        node, for_s = rng.choice(self._cluster.serving_names()), rng.choice((20.0, FOREVER_S))
        kind = rng.choice((ClockSkew, ClockSkew, ClockStepForward, ClockStepBack))
        await self._run.inject(kind(node=node, by_s=CLOCK_ERROR_S, for_s=for_s))

    async def _forget(self) -> None:
        machines = [name for name in self._run.trusted if self._cluster.machines[name].has_started]
        # In a partition, each side may forget the other.
        for machine in self._rng.sample(machines, min(len(machines), self._rng.randint(1, 2))):
            with suppress(GossipcacheError, NodeKilled):
                await self._run.forget_offline(machine)

    async def _run_commands(self, count: int) -> None:
        run, rng = self._run, self._rng
        for _ in range(count):
            cid = rng.choice((MODEL, MODEL, MODEL, BACKUP, SHARED, SHARED, SHARED))
            weights = COMMAND_WEIGHTS if cid == SHARED else WRITER_COMMAND_WEIGHTS
            (command,) = rng.choices(list(weights), list(weights.values()))
            machine = self._choose_machine(command, cid)
            is_burst = command == "replace" and rng.random() < 0.04
            for _ in range(BURST_WRITES if is_burst else 1):
                if self._cluster.machines[machine].has_started:
                    await run.run_command(machine, command, cid)
            await trio.sleep(rng.choice((0.0, 0.0, 0.0, 0.2)))

    def _choose_machine(self, command: str, cid: str) -> str:
        running = self._cluster.serving_names()
        if command == "export":
            # Readers matter most if they are not the writer.
            candidates = [*running, *(name for name in running if name != self._writer)]
        elif cid == SHARED:
            candidates = [name for name in running if name in self._run.writers]
        else:
            candidates = []
        return self._rng.choice(candidates or [self._writer])

    def _check_failure(self, machine: str, command: str, error: Exception) -> None:
        """Report a failed write of the only writer, unless its circumstances explain it."""
        run = self._run
        is_write = SHARED not in command and not command.startswith("export")
        is_one_of_two = len(run.trusted) == 2 and machine in run.trusted
        # A node that is alone does not claim that a name does not exist.
        history = run.client.histories[command.split()[1]]
        is_absent = not history.writes or history.writes[-1].is_delete
        is_refusal = is_absent and isinstance(error, NodeUnreachable)
        is_excused = is_refusal or isinstance(error, NodeKilled) or machine in run.sick_machines
        if is_write and is_one_of_two and not is_excused:
            run.report_failure(machine, command, error)
        metrics = self._cluster.metrics
        metrics["failed commands"] = metrics.get("failed commands", 0) + 1


# Fixed histories


async def _run_history(ctx: ScenarioContext, script: str) -> None:
    """Run steps of the form MACHINE:ACTION on the schedulers n0 and n1 and the peer n2."""
    run, cluster = _ReplayRun(ctx, 2, 1, peers_write=False), ctx.cluster
    await run.start()
    run.client.on_failure = run.report_failure
    for step in script.split():
        machine, action = step.split(":")
        match action:
            case "stop":
                await run.inject(Kill(node=machine))
                if set(run.trusted) & set(cluster.running_names()):
                    await cluster.wait_converged(len(cluster.running_names()))
            case "start":
                await run.inject(Restart(node=machine))
            case "forget":
                await run.forget_offline(machine)
            case "fast-clock":
                # The restart makes the node forget the time that the other scheduler has reported.
                await run.inject(ClockSkew(node=machine, by_s=CLOCK_ERROR_S, for_s=FOREVER_S))
            case "recover":
                await run.wait_recovered()
            case "burst":
                for _ in range(BURST_WRITES):
                    await run.run_command(machine, "replace", MODEL)
            case _:
                await run.run_command(machine, action, MODEL)
    await run.check("n0")


@scenario("replay-by-reader", nodes=3, light=True)
async def replay_by_reader(ctx: ScenarioContext) -> None:
    """Let a reader replay a provisional version that its writer has replaced since."""
    await _run_history(ctx, "n0:import n1:stop n0:replace n2:export n0:replace n1:start")


@scenario("replay-of-deleted", nodes=3, light=True)
async def replay_of_deleted(ctx: ScenarioContext) -> None:
    """Return a forgotten holder of deleted content, which must not become a conflict copy."""
    await _run_history(ctx, "n0:import n1:export n1:stop n0:forget n0:burst n0:delete")


@scenario("replay-of-known-bytes", nodes=3, light=True)
async def replay_of_known_bytes(ctx: ScenarioContext) -> None:
    """Import bytes again on a machine that has missed their deletion; the import must survive."""
    script = "n0:import n1:export n1:stop n0:forget n0:delete n0:stop n1:start n1:again"
    await _run_history(ctx, script)


@scenario("replay-then-rollback", nodes=3, light=True)
async def replay_then_rollback(ctx: ScenarioContext) -> None:
    """Roll back after two provisional writes; the first of them must be restored."""
    script = "n0:import n1:stop n0:replace n0:replace n1:start n0:recover n0:rollback"
    await _run_history(ctx, script)


@scenario("offers-outlast-outages", nodes=3, light=True)
async def offers_outlast_outages(ctx: ScenarioContext) -> None:
    """Serve a peer's provisional writes through a restart, a brief quorum and a long outage."""
    cluster = ctx.cluster
    await cluster.start_cluster(2)
    peer = cluster.add_machine(admitted=("peer",), prefixes=(PREFIX,)).name
    await cluster.start(peer)
    await cluster.wait_converged(3)
    await cluster.import_content(peer, BACKUP, 100, copies=1)
    cluster.oracle.is_linearizable = False

    async def check_listing(situation: str) -> None:
        listing = await cluster.run_on_node("n0", lambda node: node.list_cluster_tasks())
        if [task.name for task in listing.entries] != [MODEL]:
            cluster.report_violation(f"a provisional write is not served after {situation}")

    await cluster.kill("n1")
    await trio.sleep(DETECTION_S)
    await cluster.import_content(peer, MODEL, 100, copies=1)
    await cluster.delete(peer, BACKUP)
    await cluster.kill("n0")
    await cluster.start("n0")
    await trio.sleep(3 * DETECTION_S)
    await check_listing("a restart of the scheduler")
    # The quorum comes and goes while the writer cannot replay.
    await cluster.kill(peer)
    await cluster.start("n1")
    await trio.sleep(DETECTION_S)
    await cluster.kill("n1")
    await trio.sleep(REPLAY_PERIOD_S + DETECTION_S)
    await check_listing("a second outage")
    await cluster.start_all(["n1", peer])
    await trio.sleep(DETECTION_S)
    await check_listing("the replay")


@scenario("replay-with-fast-clock", nodes=3, light=True)
async def replay_with_fast_clock(ctx: ScenarioContext) -> None:
    """Replay a write that was signed while the publisher's clock was two hours ahead."""
    await _run_history(ctx, "n0:import n1:stop n0:fast-clock n0:replace")
