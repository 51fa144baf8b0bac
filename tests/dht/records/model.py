"""Randomized fault simulation of the record protocol, checked for linearizability.

The schedulers run the real `Acceptor`, `Proposer`, `Reconfigurer` and `RecordMutation`. Only the
clock, network and disk are simulated, and each seed determines one history. Messages are delayed or
lost. Schedulers crash, lose their disks, join and leave, and learn of these events at different
times.

    python -m tests.dht.records.model --seeds 2000 --faults {one,overlap,any} [--forget]

`--show SEED` prints one history. With `--forget`, each side of a partition may forget the other,
and each epoch is checked by itself. `--deletes` uses more records, and also deletes them and purges
their tombstones. At the end, the dead are forgotten, and a single ring must remain.
"""

import argparse
import heapq
import random
from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterable, Mapping
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any

from gossipcache.auth.trust import LOOPBACK_CLUSTER, TrustStore
from gossipcache.dht.records.acceptor import Acceptor
from gossipcache.dht.records.mutations import RecordMutation, find_purgeable
from gossipcache.dht.records.proposer import Proposer, ResponsesByNode
from gossipcache.dht.records.reconfiguration import Reconfigurer, SchedulerView
from gossipcache.dht.records.task_record import TaskRecord, decode_record, encode_record
from gossipcache.errors import TimedOut
from gossipcache.model.ids import NODE_ID_BYTES, NodeId, TaskId, derive_task_id
from gossipcache.protocol.codec import Message
from gossipcache.protocol.messages.paxos import Register
from gossipcache.protocol.messages.records import (
    MAX_HISTORY_ENTRIES,
    RecordChange,
    RecordRevision,
)
from sim.harness.linearizability import HistoryEntry, find_linearizability_violation
from tests.fakes.env import START_S
from tests.fakes.manifests import make_signed_manifest, make_signed_tombstone

LOSS_RATE = 0.05
MULTICAST_TIMEOUT_S = 0.8
RUN_DURATION_S = 45.0
QUIET_S = 40.0
TOMBSTONE_RETENTION_S = 17.0
"""Tombstone retention, shortened from 30 days. It must exceed the duration of any request."""

Step = Callable[[Any], None]


def node_id(name: str) -> NodeId:
    """Derive a readable node ID from a scheduler's name."""
    return NodeId(name.ljust(NODE_ID_BYTES, ".").encode())


class Call:
    """An awaitable that passes `begin` a callback to resume the waiting coroutine."""

    def __init__(self, begin: Callable[[Step], None]) -> None:
        self.begin = begin

    def __await__(self) -> Generator[Call, Any, Any]:
        return (yield self)


class World:
    """The simulated clock, event queue and network."""

    def __init__(self, seed: int, faults: str, *, forget: bool) -> None:
        self.random = random.Random(seed)
        self.may_forget = forget
        self.faults = faults
        self.now = 0.0
        self.nodes: dict[NodeId, Scheduler] = {}
        self.cut: set[NodeId] = set()
        self.log: list[str] = []
        self.histories: dict[int, list[HistoryEntry]] = {}
        """The completed operations of each epoch."""
        self.may_change_epoch = False
        """Whether a scheduler has been forgotten or has lost its disk."""
        self.request_count = self.response_count = self.purged_count = 0
        self.deletions: set[bytes] = set()
        """The write IDs of all deletions, including unacknowledged ones."""
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._count = 0

    def call_later(self, seconds: float, work: Callable[..., None], *args: Any) -> None:
        self._count += 1
        heapq.heappush(self._queue, (self.now + seconds, self._count, work, args))

    def run_until(self, end: float) -> None:
        while self._queue and self._queue[0][0] <= end:
            self.now, _, work, args = heapq.heappop(self._queue)
            work(*args)

    def log_event(self, *words: object) -> None:
        self.log.append(f"{self.now:6.2f} " + " ".join(map(str, words)))

    def spawn(
        self, work: Coroutine[Call, Any, Any], is_alive: Callable[[], bool] = lambda: True
    ) -> None:
        """Run a coroutine until it returns or `is_alive` becomes false."""

        def step(value: Any) -> None:
            if not is_alive():
                work.close()
                return
            try:
                call = work.send(value)
            except StopIteration:
                return
            call.begin(step)

        step(None)

    def sleep(self, seconds: float) -> Call:
        return Call(lambda step: self.call_later(seconds, step, None))

    def send(self, work: Callable[..., None], *args: Any) -> None:
        if self.random.random() > LOSS_RATE:
            self.call_later(
                self.random.choice((0.01, 0.05, 0.1, 0.3)) * self.random.random(), work, *args
            )

    def multicast(
        self,
        sender: NodeId,
        messages: Mapping[NodeId, Message],
        is_sufficient: Callable[[ResponsesByNode], bool],
    ) -> Call:
        def begin(step: Step) -> None:
            responses: ResponsesByNode = {}
            is_done = False

            def finish() -> None:
                nonlocal is_done
                if not is_done:
                    is_done = True
                    step(dict(responses))

            def arrive(node: NodeId, message: Message) -> None:
                target = self.nodes[node]
                if target.is_up and (node in self.cut) == (sender in self.cut):
                    response = target.replica.handle_request(message, sender)
                    target.sync()
                    if node == sender:
                        back(node, response)
                    else:
                        self.send(back, node, response)

            def back(node: NodeId, response: Message) -> None:
                responses[node] = response
                if not is_done and (len(responses) == len(messages) or is_sufficient(responses)):
                    finish()

            for node, message in messages.items():
                if node == sender:
                    self.call_later(0.0, arrive, node, message)
                elif node in self.nodes:
                    self.send(arrive, node, message)
            self.call_later(MULTICAST_TIMEOUT_S if messages else 0.0, finish)

        return Call(begin)


@dataclass
class SimTransport:
    """The simulated transport of one scheduler."""

    world: World
    me: NodeId

    def multicast(
        self, messages: Mapping[NodeId, Message], is_sufficient: Callable[[ResponsesByNode], bool]
    ) -> Any:
        return self.world.multicast(self.me, messages, is_sufficient)

    def sleep(self, seconds: float) -> Any:
        return self.world.sleep(seconds)


class Scheduler:
    """A scheduler whose disk persists across crashes."""

    def __init__(self, world: World, name: str, members: Iterable[NodeId]) -> None:
        self.world = world
        self.id = node_id(name)
        self.members = {*members, self.id}
        self.forgotten: set[NodeId] = set()
        self.disk: dict[bytes, bytes] = {}
        self.boot_count = 0
        self.is_up = False
        self.boot()

    def boot(self) -> None:
        """Start the scheduler from the state on its disk."""
        world = self.world
        self.is_up, self.boot_count = True, self.boot_count + 1
        self.replica = Acceptor(self.id)
        for key, value in self.disk.items():
            self.replica.load_journal_entry(key, value)
        line = SimTransport(world, self.id)
        self.proposer = Proposer(self.replica, line, world.random)
        view = SchedulerView(
            lambda: self.members,
            lambda node: node in self.forgotten,
            lambda: self.members >= world.nodes.keys() - self.forgotten,
        )
        self.reconfigurer = Reconfigurer(self.proposer, view)
        life = self.boot_count
        self.is_alive = lambda: self.is_up and self.boot_count == life
        world.spawn(self._work(), self.is_alive)

    def sync(self) -> None:
        for key, value, _ in self.replica.pop_pending_writes():
            if value is None:
                self.disk.pop(key, None)
            else:
                self.disk[key] = value

    async def _work(self) -> None:
        while True:
            before = self.replica.ring
            await self.reconfigurer.step(START_S + self.world.now)
            self.sync()
            if self.replica.ring != before:
                ring = self.replica.ring
                self.world.log_event(self.name, "is on ring", ring.ring_id, _names(ring.members))
            await self._purge_tombstones()
            await self.world.sleep(0.2 + 0.3 * self.world.random.random())

    async def _purge_tombstones(self) -> None:
        cutoff_s = START_S + self.world.now - TOMBSTONE_RETENTION_S
        if self.reconfigurer.is_stable and (
            keys := find_purgeable(self.replica, self.replica.registers, cutoff_s)
        ):
            await self.proposer.purge(keys, lambda _register: True)
            self.world.purged_count += sum(key not in self.replica.registers for key in keys)

    @property
    def name(self) -> str:
        return _names([self.id])


_MANIFEST = make_signed_manifest()
_TOMBSTONE = make_signed_tombstone(_MANIFEST)


class UnsignedWrite(RecordMutation):
    """A mutation that writes a new version without checking signatures."""

    def _compute_new_record(self, record: TaskRecord) -> TaskRecord:
        return replace(record, manifest=_MANIFEST, tombstone=None, version=record.version + 1)


@dataclass
class UnsignedDelete:
    """A mutation that deletes a record without checking signatures."""

    write_id: bytes
    now_s: float
    seen: int

    def apply(self, register: Register) -> Register | None:
        value = decode_record(register.value)
        history = () if value is None else value.history
        if value is None or any(one.write_id == self.write_id for one in history):
            return None
        if len(history) == MAX_HISTORY_ENTRIES and self.seen < history[0].version:
            raise TimedOut("not known")
        version = max(value.version + 1, int(self.now_s * 1000))
        line = RecordRevision(version, int(self.now_s), NodeId(bytes(16)), "", self.write_id)
        deleted = TaskRecord(None, _TOMBSTONE, version, (*history, line)[-MAX_HISTORY_ENTRIES:])
        return Register(version=version, value=encode_record(deleted))


def _names(nodes: Iterable[bytes]) -> str:
    return ",".join(node.decode().rstrip(".") for node in sorted(nodes))


class Client:
    """A client that sends sequential reads or writes to random schedulers."""

    def __init__(
        self, world: World, name: str, keys: list[TaskId], *, writes: bool, deletes: bool
    ) -> None:
        self.world, self.name, self.keys = world, name, keys
        self.writes, self.deletes = writes, deletes
        self._epochs: set[int] = set()
        """The epochs of the schedulers that have responded to the current operation."""

    async def work(self) -> None:
        world = self.world
        while world.now < RUN_DURATION_S:
            await world.sleep(world.random.random() * 1.5)
            self._epochs = set()
            key = world.random.choice(self.keys)
            begin = world.now
            world.request_count += 1
            register = await (self._write(key) if self.writes else self._read(key))
            value = None if register is None else decode_record(register.value)
            if register is None:
                continue
            world.response_count += 1
            lines = (
                (RecordRevision(0, 0, NodeId(b""), "", b""),) if value is None else value.history
            )[-2:]
            if self.writes:
                assert value is not None
                lines = _find_revisions(value, self._id)
            before = lines[-2].write_id if len(lines) > 1 else b""
            last = lines[-1]
            seen = HistoryEntry(
                begin, world.now, self.writes, self.name, key, last.version, last.write_id, before,
                last.write_id in world.deletions,
            )  # fmt: skip
            if len(self._epochs) == 1:
                world.histories.setdefault(self._epochs.pop(), []).append(seen)

    async def _read(self, key: TaskId) -> Register | None:
        for _ in range(4):
            response = await self._run_on_scheduler(lambda node: node.proposer.read([key]))
            if response is not None and isinstance(found := response.registers.get(key), Register):
                return found
        return None

    async def _write(self, key: TaskId) -> Register | None:
        self._id = self.world.random.randbytes(8)
        seen = await self._read(key)
        if seen is None:
            return None
        is_deletion = self.deletes and self.world.random.random() < 0.3
        if is_deletion:
            self.world.deletions.add(self._id)
        change = RecordChange(task_id=key, write_id=self._id, seen=seen.version)
        for _ in range(4):
            now_s = START_S + self.world.now

            def write(node: Scheduler, now_s: float = now_s) -> Awaitable[Any]:
                if is_deletion:
                    return node.proposer.write({key: UnsignedDelete(self._id, now_s, seen.version)})
                work = UnsignedWrite(
                    change,
                    None,
                    NodeId(bytes(16)),
                    b"",
                    lambda: now_s,
                    lambda: node.replica.state.max_purged_version,
                    TrustStore(LOOPBACK_CLUSTER),
                )
                return node.proposer.write({key: work})

            response = await self._run_on_scheduler(write)
            if response is not None and isinstance(found := response[key], Register):
                value = decode_record(found.value)
                if value is not None and _find_revisions(value, self._id):
                    return found
        return None

    async def _run_on_scheduler(self, work: Callable[[Scheduler], Awaitable[Any]]) -> Any:
        """Run `work` on a random scheduler. Return None if it is down or times out."""
        world = self.world
        node = world.random.choice(list(world.nodes.values()))
        if not node.is_up:
            await world.sleep(0.1)
            return None

        def begin(step: Step) -> None:
            is_done = False

            def finish(result: Any) -> None:
                nonlocal is_done
                if not is_done:
                    is_done = True
                    step(result)

            async def run() -> None:
                epochs, epoch = self._epochs, node.replica.ring.epoch
                result = await work(node)
                epochs |= {epoch, node.replica.ring.epoch} - {0}
                world.send(finish, result)

            world.spawn(run(), node.is_alive)
            world.call_later(4.0, finish, None)

        return await Call(begin)


def _find_revisions(value: TaskRecord, write_id: bytes) -> tuple[RecordRevision, ...]:
    """Return the revision created by `write_id` and its predecessor, if any."""
    for at, one in enumerate(value.history):
        if one.write_id == write_id:
            return value.history[: at + 1][-2:]
    return ()


class Nemesis:
    """An injector of random crashes, disk losses, partitions, joins and leaves."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.count = len(world.nodes)

    def notify_members(self, name: NodeId) -> None:
        """Notify each scheduler of a membership change after a random delay."""
        for node in list(self.world.nodes.values()):
            self.world.call_later(self.world.random.random() * 2.5, self.update_view, node, name)

    def update_view(self, node: Scheduler, name: NodeId) -> None:
        world = self.world
        if name == node.id:
            return
        if world.nodes[name].is_up and (name in world.cut) == (node.id in world.cut):
            node.members.add(name)
            node.forgotten.discard(name)
        else:
            node.members.discard(name)

    def notify_all(self) -> None:
        for name in self.world.nodes:
            self.notify_members(name)

    def forget_offline(self, side: Iterable[NodeId]) -> None:
        """Have the schedulers in `side` forget those that they consider dead."""
        for node in map(self.world.nodes.__getitem__, side):
            node.forgotten = self.world.nodes.keys() - node.members
            self.world.may_change_epoch |= bool(node.forgotten)

    def join(self) -> None:
        world = self.world
        up = [node for node in world.nodes.values() if node.is_up]
        source = world.random.choice(up)
        node = Scheduler(world, f"S{self.count}", source.members)
        self.count += 1
        world.nodes[node.id] = node
        self.notify_all()

    async def work(self) -> None:
        world = self.world
        r = world.random
        while True:
            await world.sleep(9 + 3 * r.random() if world.faults == "one" else 6 * r.random())
            if world.now >= RUN_DURATION_S:
                return
            up = [node for node in world.nodes.values() if node.is_up]
            node, away = r.choice(up), r.choice((0.3, 4.0))
            what = r.choice(
                ("crash", "crash", "wipe", "join", "leave", *(["cut"] * (world.faults == "any")))
            )
            world.log_event(what, node.name)
            if what == "cut":
                self.partition(set(r.sample([one.id for one in up], len(up) // 2)))
            elif what == "join":
                if len(up) < 7:
                    self.join()
            elif len(up) > 2 + (what == "leave"):
                node.is_up = False
                if what != "crash" or away > 1:
                    world.call_later(1 + r.random(), self.notify_members, node.id)
                if what == "wipe" and r.random() < 0.5:
                    world.call_later(4, self.join)
                elif what == "wipe":  # Restart with the same key and an empty disk.
                    node.disk.clear()
                    world.may_change_epoch = True
                    world.call_later(4, self.restart, node)
                if what == "crash":
                    world.call_later(away, self.restart, node)

    def restart(self, node: Scheduler) -> None:
        node.boot()
        self.notify_all()

    def partition(self, far: set[NodeId]) -> None:
        """Partition the schedulers in `far` from the rest for five seconds."""
        world = self.world
        world.cut = far
        world.call_later(1, self.notify_all)
        for side in (sorted(far), sorted(world.nodes.keys() - far)):
            if world.may_forget and world.random.random() < 0.5:
                world.call_later(3.6, self.forget_offline, side)
        world.call_later(5, far.clear)
        world.call_later(5.5, self.notify_all)


@dataclass
class Result:
    """The outcome of one simulation run."""

    world: World
    failure: str | None
    response_rate: float = field(default=0.0)


def simulate(
    seed: int,
    faults: str = "one",
    *,
    forget: bool = False,
    deletes: bool = False,
) -> Result:
    """Simulate one history and check that each record is linearizable."""
    world = World(seed, faults, forget=forget)
    names = [f"S{number}" for number in range(world.random.randint(3, 5))]
    ids = [node_id(name) for name in names]
    for name in names:
        world.nodes[node_id(name)] = Scheduler(world, name, ids)
    keys = [derive_task_id(f"{seed}-{number}", "") for number in range(40 if deletes else 3)]
    clients = [
        Client(world, f"c{number}", keys, writes=number < 3, deletes=deletes) for number in range(5)
    ]
    world.run_until(5.0)  # Let the schedulers agree on a ring.
    for client in clients:
        world.spawn(client.work())
    nemesis = Nemesis(world)
    world.spawn(nemesis.work())
    world.run_until(RUN_DURATION_S + 10)
    epochs = {node.replica.ring.epoch for node in world.nodes.values()} - {0}
    failure = None
    if len(epochs | world.histories.keys()) > 1 and not world.may_change_epoch:
        failure = "the epoch changed without a reason"
    known = {one.write for history in world.histories.values() for one in history}
    for history, key in product(world.histories.values(), keys):
        failure = failure or find_linearizability_violation(
            [one for one in history if one.key == key],
            may_be_deleted=world.deletions - known != set(),
        )
    nemesis.forget_offline(world.nodes)
    world.run_until(RUN_DURATION_S + QUIET_S)
    up = [node for node in world.nodes.values() if node.is_up]
    if {node.replica.ring.members for node in up} != {tuple(sorted(node.id for node in up))}:
        failure = failure or "the schedulers have not converged on one ring"
    return Result(world, failure, world.response_count / max(1, world.request_count))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=500)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--faults", choices=("one", "overlap", "any"), default="one")
    parser.add_argument("--forget", action="store_true")
    parser.add_argument("--deletes", action="store_true")
    parser.add_argument("--show", type=int)
    options = parser.parse_args()
    if options.show is not None:
        result = simulate(
            options.show, options.faults, forget=options.forget, deletes=options.deletes
        )
        print(*result.world.log, result.failure, sep="\n")
        return
    bad, answered, forgotten = [], 0.0, 0
    for seed in range(options.first, options.first + options.seeds):
        result = simulate(seed, options.faults, forget=options.forget, deletes=options.deletes)
        answered += result.response_rate
        forgotten += result.world.purged_count
        if result.failure:
            bad.append((seed, result.failure))
    if options.deletes:
        print(f"{forgotten} deletions were forgotten")
    print(f"{len(bad)} of {options.seeds} histories wrong; {answered / options.seeds:.1%} answered")
    for seed, failure in bad[:5]:
        print(f"  seed {seed}: {failure}")


if __name__ == "__main__":
    main()
