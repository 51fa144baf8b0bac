"""The client workload, and the final reads that check convergence."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count

from gossipcache.errors import GossipcacheError, NodeUnreachable, TaskNotFound
from gossipcache.node.content.conflicts import CONFLICT_TAG_PREFIX
from tests.faults.checker import TRANSIENT_ERRORS
from tests.faults.client import COPIES, DIRECTORY_NAME, RecordingClient
from tests.faults.content import SIMILAR_PREFIX
from tests.faults.history import Operation, OperationKind
from tests.faults.testbed import POLL_INTERVAL_S, TIMEOUT_S, Host, wait_for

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
}
CLI_FRACTION = 0.06
"""A command costs far more CPU time than a library call."""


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
        self._contested: list[str] = []
        self._stopping = threading.Event()

    def list_names(self) -> list[str]:
        entries = range(min(self._created + 1, ENTRY_COUNT))
        return [*SHARED_NAMES, *self._contested, *(f"entry-{number}" for number in entries)]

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
        threads = [
            threading.Thread(target=self._run_client, args=(index,), daemon=True)
            for index in range(len(self._clients))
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

    def list_conflict_copies(self) -> list[str]:
        tasks = self._clients[0].host.cache.list_all().tasks
        return [task.digest for task in tasks if task.tag.startswith(CONFLICT_TAG_PREFIX)]

    def follow(self) -> None:
        """Make every second node follow a name. Repeat this after a node has lost its home."""
        for client in self._followers:
            client.host.cache.follow(FOLLOWED_NAME)

    def wait_for_repair(self) -> None:
        """Wait until no name depends on a single copy, so that another disk may fail."""
        pending = self.list_names()

        def is_repaired() -> bool:
            while pending and self._check_repair(pending[-1]):
                pending.pop()
            return not pending

        try:
            wait_for(is_repaired, "lost copies to be replaced")
        except TimeoutError as error:
            error.add_note(f"{pending[-1]!r} has fewer than {COPIES} copies")
            raise

    def _check_repair(self, name: str) -> bool:
        """Return whether a name has enough copies. Delete it if it is lost and unacknowledged."""
        client = self._clients[0]
        try:
            holders = client.host.cache.stat(name).holders
        except TaskNotFound:
            return True
        except NodeUnreachable:
            # A new name is published before it is copied, so an import that was never
            # acknowledged may have lost its only copy along with the disk.
            digest = client.host.cache.history(name).versions[-1].digest
            if name not in SHARED_NAMES and not client.has_acknowledged(digest):
                client.run("delete", name)
            return False
        return sum(holder.complete for holder in holders) >= COPIES

    def read_final_state(self) -> None:
        """Read every name on several nodes until they agree, and mark the last reads as final."""
        deadline = time.monotonic() + TIMEOUT_S

        def read_until_converged(name: str) -> None:
            rng = random.Random(f"{self._seed} {name}")
            clients = self._by_host if name in SHARED_NAMES else rng.sample(self._by_host, 2)
            followers = self._followers if name == FOLLOWED_NAME else []
            while True:
                # Followers go first, because a plain export would fetch the content for them.
                reads = [client.run("export-local", name) for client in followers]
                reads += [client.run("export", name) for client in clients]
                has_failed = any(read.outcome in TRANSIENT_ERRORS for read in reads)
                has_diverged = len({read.value for read in reads}) > 1
                if not (has_failed or has_diverged) or time.monotonic() > deadline:
                    break
                time.sleep(1)
            for read in reads:
                read.is_final = True

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(read_until_converged, self.list_names()))

    def _create_patch(self, client: RecordingClient, rng: random.Random) -> bool:
        """Replace the followed name, and return whether the client's node has created a patch."""
        client.run("export", FOLLOWED_NAME)
        self._write(client, rng, "replace", FOLLOWED_NAME)
        return client.host.node.metric("patches_created") > 0

    def _run_client(self, index: int) -> None:
        client, rng = self._clients[index], random.Random(f"{self._seed} {index}")
        while not self._stopping.wait(rng.uniform(0, 2 * self._think_time_s)):
            try:
                # Skip a node that is down. A failed write might still take effect, so each one
                # makes the history less conclusive.
                client.host.cache.followed()
            except GossipcacheError:
                time.sleep(POLL_INTERVAL_S)
            else:
                self._run_action(client, rng)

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
