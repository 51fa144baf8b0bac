"""The client workload, and the final reads that check convergence.

A later write hides what a replay did to a name. So each fault has a *round* of names that are
created before it and written during it, and then left alone.
"""

import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import cast

from gossipcache.errors import EntryNotFound, GossipcacheError, NodeUnreachable
from gossipcache.model.ids import CONFLICT_TAG_PREFIX
from tests.faults.client import COPIES, DIRECTORY_NAME, RecordingClient
from tests.faults.content import SIMILAR_PREFIX
from tests.faults.history import (
    COPY_SUFFIX,
    SINGLE_WRITER_PREFIX,
    ConflictCopy,
    Operation,
    OperationKind,
)
from tests.faults.testbed import POLL_INTERVAL_S, TIMEOUT_S, Host, poll, wait_for

FOLLOWED_NAME = "followed"
COUNTER_NAME = "counter"
"""Written only conditionally."""
VOLATILE_NAME = "volatile"
"""Replaced and deleted. The other shared names are never deleted, so they must never be missing."""
REPLACED_NAMES = (FOLLOWED_NAME, FOLLOWED_NAME, "file", DIRECTORY_NAME, VOLATILE_NAME)
SHARED_NAMES = (*dict.fromkeys(REPLACED_NAMES), COUNTER_NAME)
ENTRY_COUNT = 200
"""Entries are never replaced, so most must survive many faults. Their number bounds the store."""

SIZE_WEIGHTS = {100: 5, 200_000: 4, 1_200_000: 1}
"""Content that is sent inline, in one piece, and in many pieces."""
FOLLOWED_SIZE_BYTES = 24_000_000
"""Mostly a hole. The size widens the window in which a replace can race with an export."""
SIMILAR_FRACTION = 0.85
"""How many versions of the followed name resemble each other. The rest break a chain of patches."""
ACTION_WEIGHTS = {
    "create": 10,
    "delete": 5,
    "read-entry": 12,
    "replace": 15,
    "read-shared": 30,
    "export-digest": 8,
    "export-local": 3,
    "swap": 12,
    "read-solo": 25,
    "use-round": 15,
}
ROUND_WEIGHTS: dict[OperationKind, int] = {"replace": 4, "delete": 1, "create": 1, "export": 4}
SOLO_WEIGHTS = {
    "replace": 45,
    "burst": 4,
    "create": 6,
    "delete": 8,
    "delete-copy": 3,
    "rollback": 12,
    "copy": 8,
    "move": 5,
    "export": 9,
}
MAX_SINGLE_WRITERS = 5
"""Each adds names in every round, which would look like a leak in a long run on many nodes."""
BURST_LENGTH = 9
"""More writes than the history of a record holds."""
SOLO_NAMES_PER_ROUND = 2
ROUND_FRACTION = 0.75
"""How many of a single writer's actions during a fault go to the names of the round."""
REPLAY_TIMEOUT_S = 20.0
"""How long to watch the names of a round being replayed. Only the final reads have to be right."""
CLI_FRACTION = 0.03
"""A command costs far more CPU time than a library call."""


class SingleWriter:
    """A client with names that no other client writes. It runs one operation at a time."""

    def __init__(self, client: RecordingClient, serials: Iterator[int]) -> None:
        self.client = client
        self.permanent_name = f"{SINGLE_WRITER_PREFIX}{client.host.name}"
        self.round_names: list[str] = []
        self.last_writes: dict[str, Operation] = {}
        """The last acknowledged operation that changed each name. It may be a move away."""
        self._serials = serials
        self._lock = threading.Lock()

    def run(
        self, kind: OperationKind, name: str, rng: random.Random, *, use_cli: bool = False
    ) -> None:
        label = None
        if kind in ("create", "replace"):
            label = f"v{next(self._serials)}:{rng.choice((100, 100, 200_000))}"
        with self._lock:
            op = self.client.run(kind, name, label=label, use_cli=use_cli)
            if op.is_write and op.is_acknowledged and kind != "copy":
                self.last_writes[name] = op

    def run_action(self, rng: random.Random) -> None:
        round_names, name = self.round_names, self.permanent_name
        if round_names and rng.random() < ROUND_FRACTION:
            name = rng.choice(round_names)
        use_cli = rng.random() < CLI_FRACTION
        (action,) = rng.choices(list(SOLO_WEIGHTS), list(SOLO_WEIGHTS.values()))
        if action == "burst":
            for _ in range(BURST_LENGTH):
                self.run("replace", name, rng)
        elif action == "delete-copy":
            self.run("delete", name + COPY_SUFFIX, rng, use_cli=use_cli)
        else:
            self.run(cast(OperationKind, action), name, rng, use_cli=use_cli)

    def is_replayed(self, name: str, reader: RecordingClient) -> bool:
        """Read a name, and return whether a quorum confirms the last acknowledged write."""
        write, read = self.last_writes.get(name), reader.run("export", name)
        value = None if write is None or write.kind == "move" else write.value
        return read.value == value and not read.is_degraded


def _list_solo_names(writer: SingleWriter, round_name: str) -> list[str]:
    return [f"{writer.permanent_name}-{round_name}-{n}" for n in range(SOLO_NAMES_PER_ROUND)]


class Workload:
    """Clients that use the same few names concurrently."""

    def __init__(self, clients: list[RecordingClient], seed: int, think_time_s: float) -> None:
        self._clients = clients
        self._seed = seed
        self._think_time_s = think_time_s
        self._by_host = list({client.host: client for client in clients}.values())
        self._followers = self._by_host[::2]
        self._serials = count()
        self._created = 0
        self._writers = [
            SingleWriter(client, self._serials) for client in self._by_host[:MAX_SINGLE_WRITERS]
        ]
        self._contested: list[str] = []
        self._rounds: list[str] = []
        """The shared name of each round. Those of the single writers are derived from it."""
        self._is_round_open = False
        self._final_reads: dict[str, list[Operation]] = {}
        self._stopping = threading.Event()

    def list_names(self) -> list[str]:
        entries = range(min(self._created + 1, ENTRY_COUNT))
        names = [*SHARED_NAMES, *self._contested, *self._rounds]
        names += [f"entry-{number}" for number in entries]
        for writer in self._writers:
            solo_names = [writer.permanent_name]
            for round_name in self._rounds:
                solo_names += _list_solo_names(writer, round_name)
            names += [*solo_names, *(name + COPY_SUFFIX for name in solo_names)]
        return names

    @contextmanager
    def run_clients(self, warm_hosts: Sequence[Host] = ()) -> Iterator[None]:
        """Write the shared names, and run the clients in threads until the block ends.

        Each of `warm_hosts` creates a patch first. The first patch imports NumPy into a node, which
        would look like a memory leak if it happened later.
        """
        rng = random.Random(self._seed)
        missing = list(SHARED_NAMES)

        def write_shared_names() -> bool:
            if self._write(self._clients[0], rng, "replace", missing[-1]).is_acknowledged:
                missing.pop()
            return not missing

        wait_for(write_shared_names, "the first imports")
        for client in self._by_host:
            if client.host in warm_hosts:
                wait_for(partial(self._create_patch, client, rng), f"a patch on {client.host.name}")
        actors = [(client.host, partial(self._run_action, client)) for client in self._clients]
        actors += [(writer.client.host, partial(writer.run_action)) for writer in self._writers]
        threads = [
            threading.Thread(target=self._run_client, args=(index, *actor), daemon=True)
            for index, actor in enumerate(actors)
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._stopping.set()
            deadline = time.monotonic() + TIMEOUT_S
            for thread in threads:
                thread.join(max(0, deadline - time.monotonic()))

    def start_round(self) -> None:
        """Create the names for the next fault, and let the clients use them."""
        round_name = f"round-{len(self._rounds)}"
        rng = random.Random(f"{self._seed} {round_name}")
        self._write(rng.choice(self._clients), rng, "create", round_name)
        for writer in self._writers:
            names = _list_solo_names(writer, round_name)
            for name in names:
                writer.run("create", name, rng)
            writer.round_names = names
        self._rounds.append(round_name)
        self._is_round_open = True

    def stop_round(self) -> None:
        self._is_round_open = False
        for writer in self._writers:
            writer.round_names = []

    def read_round(self) -> None:
        """Watch the single writers' names being replayed, and then roll one of each back."""
        rng = random.Random(f"{self._seed} {self._rounds[-1]} replay")
        deadline = time.monotonic() + REPLAY_TIMEOUT_S
        for writer in self._writers:
            for index, name in enumerate(_list_solo_names(writer, self._rounds[-1])):
                is_replayed = partial(writer.is_replayed, name, rng.choice(self._by_host))
                if poll(is_replayed, deadline - time.monotonic()) and index == 0:
                    writer.run("rollback", name, rng)

    def contest_name(self) -> list[threading.Thread]:
        """Start to create one new name on every node. Nothing ever replaces or deletes it."""
        self._contested.append(name := f"contested-{len(self._contested)}")
        threads = [
            threading.Thread(
                target=self._write, args=(client, random.Random(name), "create", name), daemon=True
            )
            for client in self._by_host
        ]
        for thread in threads:
            thread.start()
        return threads

    def read_conflict_copies(self) -> list[ConflictCopy]:
        client = self._clients[0]
        return [
            ConflictCopy(task.name, client.identify_tag(task.name, task.tag))
            for task in client.host.cache.list()
            if task.tag.startswith(CONFLICT_TAG_PREFIX)
        ]

    def follow(self) -> None:
        """Make every second node pin a name. Repeat this after a node has lost its home."""
        for client in self._followers:
            client.host.cache.pin(FOLLOWED_NAME, no_wait=True)

    def wait_for_repair(self) -> None:
        """Wait until no name depends on a single copy, so that another disk may fail."""
        names = set(self.list_names())
        tasks = self._clients[0].host.cache.list()
        pending = [(task.name, task.tag) for task in tasks if task.name in names]

        def is_repaired() -> bool:
            while pending and self._check_repair(*pending[-1]):
                pending.pop()
            return not pending

        if not poll(is_repaired, TIMEOUT_S):
            raise TimeoutError(
                f"{pending[-1]} has fewer than {COPIES} copies after {TIMEOUT_S:g} s"
            )

    def _check_repair(self, name: str, tag: str) -> bool:
        """Return whether a name has enough copies, or has none for a reason that is allowed."""
        client = self._clients[0]
        try:
            holders = client.host.cache.stat(name, tag).holders
        except EntryNotFound:
            return True
        except NodeUnreachable:
            # A new name is published before it is copied, so a write may have lost its only copy
            # along with the disk.
            digest = client.host.cache.history(name, tag).versions[-1].digest
            return not client.has_replicated(digest)
        return sum(holder.complete for holder in holders) >= COPIES

    def read_final_state(self, names: Sequence[str]) -> None:
        """Read each name on several nodes. These reads replace its earlier final reads."""

        def read_name(name: str) -> None:
            rng = random.Random(f"{self._seed} {name}")
            clients = self._by_host if name in SHARED_NAMES else rng.sample(self._by_host, 2)
            followers = self._followers if name == FOLLOWED_NAME else []
            # Followers go first, because a plain export would fetch the content for them.
            reads = [client.run("export-local", name) for client in followers]
            reads += [client.run("export", name) for client in clients]
            for read in self._final_reads.get(name, ()):
                read.is_final = False
            for read in reads:
                read.is_final = True
            self._final_reads[name] = reads

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(read_name, names))

    def _create_patch(self, client: RecordingClient, rng: random.Random) -> bool:
        """Replace the followed name, and return whether the client's node has created a patch."""
        client.run("export", FOLLOWED_NAME)
        self._write(client, rng, "replace", FOLLOWED_NAME)
        return client.host.node.metric("patches_created") > 0

    def _run_client(self, index: int, host: Host, act: Callable[[random.Random], None]) -> None:
        rng = random.Random(f"{self._seed} {index}")
        while not self._stopping.wait(rng.uniform(0, 2 * self._think_time_s)):
            try:
                # Skip a node that is down. A failed write might still take effect, so each one
                # makes the history less conclusive.
                host.cache.pins()
            except GossipcacheError:
                time.sleep(POLL_INTERVAL_S)
            else:
                act(rng)

    def _run_action(self, client: RecordingClient, rng: random.Random) -> None:
        use_cli = rng.random() < CLI_FRACTION
        entry = f"entry-{rng.randrange(min(self._created + 1, ENTRY_COUNT))}"
        match rng.choices(list(ACTION_WEIGHTS), list(ACTION_WEIGHTS.values()))[0]:
            case "create":
                # All clients race for the next name until one of them has it.
                number = self._created
                self._write(client, rng, "create", f"entry-{number % ENTRY_COUNT}", use_cli=use_cli)
                self._created = max(self._created, number + 1)
            case "delete":
                client.run("delete", rng.choice((entry, VOLATILE_NAME)), use_cli=use_cli)
            case "read-entry":
                client.run(rng.choice(("export", "get", "read")), entry, use_cli=use_cli)
            case "replace":
                self._write(client, rng, "replace", rng.choice(REPLACED_NAMES), use_cli=use_cli)
            case "read-shared":
                name = rng.choice(SHARED_NAMES)
                kinds: list[OperationKind] = ["export", "get"]
                if name not in (DIRECTORY_NAME, FOLLOWED_NAME):
                    kinds.append("read")
                client.run(rng.choice(kinds), name, use_cli=use_cli)
            case "export-digest":
                # Repeat the export, so that it is likely to be running when a replace arrives.
                read = client.run("export", rng.choice(REPLACED_NAMES))
                for _ in range(1 if use_cli else 8):
                    if read.is_acknowledged:
                        read = client.run(
                            "export-digest", read.name, condition=read, use_cli=use_cli
                        )
            case "export-local":
                client.run("export-local", FOLLOWED_NAME, use_cli=use_cli)
            case "swap":
                read = client.run("export", COUNTER_NAME)
                if read.is_acknowledged:
                    self._write(client, rng, "swap", COUNTER_NAME, condition=read, use_cli=use_cli)
            case "read-solo":
                # The reader becomes a holder, and will replay the version that it has read.
                writer = rng.choice([w for w in self._writers if w.client.host is not client.host])
                name = rng.choice(writer.round_names * 2 + [writer.permanent_name])
                client.run("export", name + rng.choice(("", "", "", COPY_SUFFIX)), use_cli=use_cli)
            case "use-round" if self._is_round_open:
                (kind,) = rng.choices(list(ROUND_WEIGHTS), list(ROUND_WEIGHTS.values()))
                if kind in ("create", "replace"):
                    self._write(client, rng, kind, self._rounds[-1], use_cli=use_cli)
                else:
                    client.run(kind, self._rounds[-1], use_cli=use_cli)

    def _write(
        self,
        client: RecordingClient,
        rng: random.Random,
        kind: OperationKind,
        name: str,
        *,
        condition: Operation | None = None,
        use_cli: bool = False,
    ) -> Operation:
        (size_bytes,) = rng.choices(list(SIZE_WEIGHTS), list(SIZE_WEIGHTS.values()))
        prefix = "v"
        if name == FOLLOWED_NAME:
            size_bytes = FOLLOWED_SIZE_BYTES
            prefix = SIMILAR_PREFIX if rng.random() < SIMILAR_FRACTION else prefix
        label = f"{prefix}{next(self._serials)}:{size_bytes}"
        return client.run(kind, name, label=label, condition=condition, use_cli=use_cli)
