"""Replace the machines of a cluster without warning, with real nodes in network namespaces."""

import json
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from bench.netns import Machine, Network, create_network
from gossipcache.auth.invites import WANTED_SCHEDULERS
from tests.e2e.cluster import random_file

pytestmark = pytest.mark.soak

MEMBER_COUNT = 8
FILE_COUNT = 12
REPAIR_TIMEOUT_S = 180.0


def run(machine: Machine, *arguments: str | Path) -> Any:
    return json.loads(machine.gossipcache(*arguments, "--json").stdout)


def wait_for(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + REPAIR_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, f"it never came true that {what}"
        time.sleep(2.0)


class Fleet:
    """Trusted members that join with one invite, whose host name resolves to the live ones."""

    def __init__(self, network: Network, directory: Path) -> None:
        self._network, self._hosts = network, directory / "hosts"
        founder, *self._spare = network.machines
        self.live = [founder]
        self._lock = threading.Lock()
        """Held during a read, so that the reader's own machine is not killed."""
        run(founder, "cluster", "init")
        options = ("--role", "auto", "--address", "cache:7101")
        self._token = run(founder, "cluster", "invite", *options)["code"]
        for _ in range(MEMBER_COUNT - 1):
            self.add()
        self.files = {
            f"file-{number}": random_file(directory / f"file-{number}", 300_000)
            for number in range(FILE_COUNT)
        }
        for number, (name, path) in enumerate(self.files.items()):
            run(self.live[number % MEMBER_COUNT], "import", "-i", name, "--copies", "2", path)
        self.wait_until_repaired()

    def add(self) -> None:
        machine = self._spare.pop()
        self._hosts.write_text("".join(f"{other.address} cache\n" for other in self.live))
        machine.run("mount", "--bind", self._hosts, "/etc/hosts")
        run(machine, "join", self._token)
        self.live.append(machine)

    def kill(self, machines: list[Machine]) -> None:
        """Cut the power: the others see neither a goodbye nor a refused connection."""
        pids = [run(machine, "status")["node"]["pid"] for machine in machines]
        with self._lock:
            for machine, pid in zip(machines, pids, strict=True):
                self._network.unplug(machine)
                os.kill(pid, signal.SIGKILL)
                self.live.remove(machine)

    def list_schedulers(self) -> list[Machine]:
        names = {node["name"] for node in run(self.live[-1], "ring")["schedulers"]}
        return [machine for machine in self.live if machine.name in names]

    def wait_until_repaired(self) -> None:
        def has_copies() -> bool:
            tasks = run(self.live[-1], "ls")["entries"]
            return all(sum(h["name"] in live for h in task["holders"]) >= 2 for task in tasks)

        live = {machine.name for machine in self.live}
        wait_for(lambda: len(self.list_schedulers()) == WANTED_SCHEDULERS, "five are scheduling")
        wait_for(has_copies, "every file has two copies")

    def read(self, machine: Machine, name: str) -> list[str]:
        """Export a file, verify it and return the warnings."""
        target = machine.directory / "copy"
        result = run(machine, "export", "-i", name, "-O", target, "--overwrite")
        assert target.read_bytes() == self.files[name].read_bytes()
        return list(result["warnings"])

    @contextmanager
    def keep_reading(self) -> Iterator[None]:
        """Read the files in turn during the block, without leaving extra copies behind."""
        stop = threading.Event()

        def read_all() -> int:
            count = 0
            while not stop.wait(1.0):
                with self._lock:
                    machine, name = self.live[count % len(self.live)], f"file-{count % FILE_COUNT}"
                    is_held = name in [
                        task["name"] for task in run(machine, "ls", "--local")["entries"]
                    ]
                    assert not self.read(machine, name)
                    if not is_held:
                        machine.gossipcache("delete", "--local", "-i", name, exit_code=None)
                count += 1
            return count

        with ThreadPoolExecutor(1) as executor:
            reader = executor.submit(read_all)
            try:
                yield
            finally:
                stop.set()
            assert reader.result() > FILE_COUNT


def test_cluster_keeps_working_when_every_machine_is_replaced(tmp_path: Path) -> None:
    with create_network(tmp_path, 2 * MEMBER_COUNT) as network:
        fleet = Fleet(network, tmp_path)
        with fleet.keep_reading():
            for machine in list(fleet.live):
                fleet.kill([machine])
                fleet.add()
                fleet.wait_until_repaired()
        assert {run(machine, "status")["node"]["epoch"] for machine in fleet.live} <= {0, 1}


def test_cluster_works_within_a_minute_when_all_schedulers_die(tmp_path: Path) -> None:
    with create_network(tmp_path, MEMBER_COUNT + 1) as network:
        fleet = Fleet(network, tmp_path)
        schedulers = fleet.list_schedulers()
        first, second, third = (machine for machine in fleet.live if machine not in schedulers)
        fleet.read(first, "file-0")
        fleet.kill(schedulers)
        time.sleep(60.0)  # The promise under test.
        assert run(second, "import", "-i", "new", fleet.files["file-1"])["warnings"]
        run(third, "export", "-i", "new", "-O", third.directory / "new")
        assert fleet.read(third, "file-0")

        run(first, "cluster", "forget", *(machine.name for machine in schedulers))
        assert not fleet.read(second, "file-0")
        run(second, "delete", "-i", "file-0")
        fleet.add()
        for machine in fleet.live:
            run(machine, "doctor")


def test_files_and_records_survive_when_several_schedulers_leave_at_once(tmp_path: Path) -> None:
    with create_network(tmp_path, MEMBER_COUNT) as network:
        fleet = Fleet(network, tmp_path)
        leaving = fleet.list_schedulers()[:3]
        with ThreadPoolExecutor(len(leaving)) as executor:
            list(executor.map(lambda machine: run(machine, "cluster", "leave"), leaving))
        survivor = next(machine for machine in fleet.live if machine not in leaving)
        for name in fleet.files:
            assert not fleet.read(survivor, name)
        run(survivor, "doctor")
