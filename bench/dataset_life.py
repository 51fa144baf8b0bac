"""Measure the CPU time for each file in the life of a spread dataset, relative to SeaweedFS.

Four nodes run on loopback. A step's cost is the CPU time of the client and of all servers, until
they are quiet again. This needs `weed` and `s5cmd` on the PATH, and FUSE.
"""

import http.client
import json
import os
import resource
import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from pathlib import Path
from random import Random

from bench.measure import Process, ServerMeter, read_exact_cpu_time_s
from bench.nodes import NodeProcess, label_checkouts, run_node, wait_for_members
from bench.report import BenchmarkParams, Figure
from bench.seaweedfs import run_seaweedfs
from gossipcache import Cache

NODE_COUNT = 4
CLASS_COUNT = 1000
SAMPLE_FILES = 5000
"""How many files are read one by one. SeaweedFS gets only so many, since it has no batches."""
BATCH_FILES = 256
GOALS = {
    "import": 0.25,
    "list": 0.5,
    "copy": 0.02,
    "delete": 0.2,
    "first epoch in batches": 0.5,
    "snapshot, elsewhere": 3,
    "snapshot, cached": 0.07,
    "mount, first epoch": 0.5,
    "mount, second epoch": 0.07,
}
PEER_STEPS = {
    "first epoch in batches": "first epoch",  # It has no batches.
    "snapshot, elsewhere": "first epoch",
    "snapshot, cached": "second epoch",
    "mount, first epoch": "first epoch",
    "mount, second epoch": "second epoch",
    "disk": "second epoch",
    "read, elsewhere": "first epoch",
    "read, cached": "second epoch",
}
"""The step of SeaweedFS with which each of our own is compared."""
MAX_DISK_RATIO = 3
MAX_MEMORY_MIB = 400
MAX_FIRST_READ_S = 2.0
BUCKET = "bench"
_CLIENT = Path(__file__).with_name("dataset_client.py")


@dataclass(frozen=True)
class Dataset:
    """Files like those of ImageNet, whose sizes vary around `mean_bytes`."""

    count: int
    mean_bytes: int

    def list_paths(self) -> Iterator[str]:
        for number in range(self.count):
            label = f"n{number % CLASS_COUNT:08}"
            yield f"{label}/{label}_{number}.JPEG"

    def draw_sample(self, seed: int) -> list[str]:
        return Random(seed).sample(list(self.list_paths()), SAMPLE_FILES)

    def generate(self, path: str) -> bytes:
        rng = Random(path)
        return rng.randbytes(rng.randint(self.mean_bytes // 2, self.mean_bytes * 3 // 2))

    def write(self, root: Path) -> Path:
        for number in range(CLASS_COUNT):
            (root / f"n{number:08}").mkdir(parents=True)
        for path in self.list_paths():
            (root / path).write_bytes(self.generate(path))
        os.sync()
        return root


DATASETS = {
    "life-20k": Dataset(20_000, 10_000),
    "life-200k": Dataset(200_000, 10_000),
    "life-imagenet": Dataset(1_280_000, 100),
}


@dataclass
class Steps:
    """The CPU seconds for each file that the steps of one contender have taken."""

    job: BenchmarkParams
    label: str
    servers: ServerMeter
    costs_s: dict[str, float] = field(default_factory=dict)
    other_clients: list[int] = field(default_factory=list)
    """The ids of running processes that count as the client."""

    @contextmanager
    def measure(self, step: str, file_count: int) -> Iterator[None]:
        before_s = self.servers.wait_until_quiet() + self._get_client_cpu_s()
        yield
        client_s = self._get_client_cpu_s()
        self.costs_s[step] = (client_s + self.servers.wait_until_quiet() - before_s) / file_count
        self.job.log(f"{self.label:<14} {step:<28} {1000 * self.costs_s[step]:.3f} ms a file")

    def _get_client_cpu_s(self) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        others_s = sum(map(read_exact_cpu_time_s, self.other_clients))
        return time.process_time() + children.ru_utime + children.ru_stime + others_s


def measure_lives(job: BenchmarkParams, parts: Sequence[str]) -> Iterator[Figure]:
    """Compare each of the `DATASETS` that `parts` names with one run of SeaweedFS."""
    peer_s = _measure_seaweedfs(job)
    for step, cost_s in peer_s.items():
        yield Figure(f"SeaweedFS: {step}", 1000 * cost_s, "ms a file")
    peer_s |= {step: peer_s[peer_step] for step, peer_step in PEER_STEPS.items()}
    for label, checkout in label_checkouts(job.baseline).items():
        for step, cost_s in _measure_reads_by_name(job, label, checkout).items():
            yield Figure(f"{label}{step}", cost_s / peer_s[step], "times")
    for part in parts:
        with run_nodes(job.directory / part) as nodes:
            steps = Steps(job, part, ServerMeter([node.process for node in nodes]))
            yield from _measure_life(steps, DATASETS[part], nodes)
        for step, cost_s in steps.costs_s.items():
            yield Figure(f"{part}: {step}", cost_s / peer_s[step], "times", at_most=GOALS.get(step))
        ratio = steps.costs_s["snapshot, cached"] / steps.costs_s["disk"]
        yield Figure(
            f"{part}: snapshot, cached, to the disk", ratio, "times", at_most=MAX_DISK_RATIO
        )


@contextmanager
def run_nodes(directory: Path, enter: Sequence[str] = ()) -> Iterator[list[NodeProcess]]:
    directory.mkdir()
    with ExitStack() as stack:
        nodes: list[NodeProcess] = []
        for number in range(NODE_COUNT):
            join = ["--join", nodes[0].address] if nodes else []
            node = run_node(directory / f"node-{number}", "127.0.0.1:0", join, enter)
            nodes.append(stack.enter_context(node))
        wait_for_members(nodes)
        yield nodes


def _measure_reads_by_name(job: BenchmarkParams, label: str, checkout: Path) -> dict[str, float]:
    """Read the smallest dataset without a snapshot, which a baseline may lack."""
    dataset, enter = DATASETS["life-20k"], ["env", f"PYTHONPATH={checkout}", "PYTHONSAFEPATH=1"]
    sample = dataset.draw_sample(1)
    expected = zlib.crc32(b"".join(map(dataset.generate, sample)))
    with run_nodes(job.directory / f"{label}by-name", enter) as nodes, ExitStack() as stack:
        importer, *_, reader = nodes
        steps = Steps(job, f"{label}by name", ServerMeter([node.process for node in nodes]))
        steps.servers.measure_idle_rate()
        source = dataset.write(importer.home.with_name("set"))
        importer.run_command("import", "--spread", str(source))
        client = Process([*enter, sys.executable, str(_CLIENT), str(reader.home)])
        stack.callback(client.stop)
        client.write_line("[]")
        client.read_line()  # It has started.
        steps.other_clients.append(client.pid)
        for step in ("read, elsewhere", "read, cached"):
            with steps.measure(step, len(sample)):
                client.write_line(json.dumps([f"set/{path}" for path in sample]))
                assert int(client.read_line()) == expected
    return steps.costs_s


def _measure_life(steps: Steps, dataset: Dataset, nodes: Sequence[NodeProcess]) -> Iterator[Figure]:
    importer, reader, *_ = nodes
    source, sample = dataset.write(importer.home.with_name("set")), dataset.draw_sample(1)
    expected, cache = list(map(dataset.generate, sample)), Cache(reader.home, start=False)
    steps.servers.measure_idle_rate()
    with steps.measure("import", dataset.count):
        command_mib = _run_for_peak_mib(
            importer.build_command("-q", "import", "--spread", str(source))
        )
    started_at = time.monotonic()
    assert Cache(nodes[2].home, start=False).read(f"set/{sample[0]}") == expected[0]
    first_read_s = time.monotonic() - started_at
    with steps.measure("list", dataset.count):
        assert len(cache.files("set")) == dataset.count
    names = [f"set/{path}" for path in dataset.list_paths()]
    Random(2).shuffle(names)
    with steps.measure("first epoch in batches", dataset.count):
        batches = batched(names, BATCH_FILES, strict=False)
        assert sum(all(cache.read_many(batch)) * len(batch) for batch in batches) == dataset.count
    assert list(cache.read_many(f"set/{path}" for path in sample)) == expected
    yield from _measure_snapshot(steps, nodes[3], source, sample, expected)
    with steps.measure("copy", dataset.count):
        importer.run_command("cp", "set", "kept")
    importer.run_command("delete", "kept")
    with steps.measure("delete", dataset.count):
        importer.run_command("delete", "set")
        while any(Cache(node.home, start=False).status().node.store_bytes for node in nodes):
            time.sleep(0.5)
    node_mib = max(node.process.peak_memory_mib() for node in nodes)
    yield Figure(f"{steps.label}: memory of import", command_mib, "MiB", at_most=MAX_MEMORY_MIB)
    yield Figure(f"{steps.label}: memory of a node", node_mib, "MiB", at_most=MAX_MEMORY_MIB)
    yield Figure(f"{steps.label}: first read", first_read_s, "s", at_most=MAX_FIRST_READ_S)


def _measure_snapshot(
    steps: Steps, node: NodeProcess, source: Path, sample: Sequence[str], expected: list[bytes]
) -> Iterator[Figure]:
    """Read the sample file by file, on a node that has only its own share at first."""

    def measure_epoch(step: str, read: Callable[[str], bytes]) -> None:
        with steps.measure(step, len(sample)):
            assert list(map(read, sample)) == expected

    def read_below(directory: Path, path: str) -> bytes:
        with open(f"{directory}/{path}", "rb") as file:
            return file.read()

    started_at = time.monotonic()
    with Cache(node.home, start=False).snapshot("set") as snapshot:
        yield Figure(f"{steps.label}: opening a snapshot", time.monotonic() - started_at, "s")
        measure_epoch("snapshot, elsewhere", snapshot.__getitem__)
        measure_epoch("snapshot, cached", snapshot.__getitem__)
    for path in sample:  # The store's pages are in memory too.
        read_below(source, path)
    measure_epoch("disk", partial(read_below, source))
    point = source.with_name("mounted")
    command = node.build_command("mount", "set", str(point))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as mount:
        try:
            assert mount.stdout is not None
            mount.stdout.readline()
            steps.other_clients.append(mount.pid)
            measure_epoch("mount, first epoch", partial(read_below, point))
            measure_epoch("mount, second epoch", partial(read_below, point))
        finally:
            steps.other_clients.clear()
            mount.terminate()


def _run_for_peak_mib(command: Sequence[str]) -> float:
    """Run a command, and return its peak memory. That of a fork of ours would include our own."""
    with subprocess.Popen(command) as process:
        peak_kib = 0
        while process.poll() is None:
            for line in Path(f"/proc/{process.pid}/status").read_text().splitlines():
                if line.startswith("VmHWM"):
                    peak_kib = int(line.split()[1])
            time.sleep(0.1)
    if process.returncode:
        raise RuntimeError(f"{command!r} exited with {process.returncode}")
    return peak_kib / 1024


def _measure_seaweedfs(job: BenchmarkParams) -> dict[str, float]:
    dataset = Dataset(SAMPLE_FILES, DATASETS["life-20k"].mean_bytes)
    source, sample = dataset.write(job.directory / "peer-set"), dataset.draw_sample(1)
    expected = list(map(dataset.generate, sample))
    with run_seaweedfs(job.directory / "seaweedfs", BUCKET) as (server, port):
        steps = Steps(job, "SeaweedFS", ServerMeter([server]))
        steps.servers.measure_idle_rate()

        def run(step: str, *arguments: str) -> None:
            command = ["s5cmd", "--no-sign-request", "--numworkers", "16"]
            command += ["--endpoint-url", f"http://127.0.0.1:{port}", *arguments]
            environment = os.environ | {"AWS_REGION": "us-east-1"}
            with steps.measure(step, dataset.count):
                subprocess.run(command, env=environment, check=True, stdout=subprocess.DEVNULL)

        def read(path: str) -> bytes:
            connection.request("GET", f"/{BUCKET}/set/{path}")
            return connection.getresponse().read()

        run("import", "cp", f"{source}/", f"s3://{BUCKET}/set/")
        run("list", "ls", f"s3://{BUCKET}/set/*")
        with closing(http.client.HTTPConnection("127.0.0.1", port)) as connection:
            for step in ("first epoch", "second epoch"):
                with steps.measure(step, len(sample)):
                    assert list(map(read, sample)) == expected
        run("copy", "cp", f"s3://{BUCKET}/set/*", f"s3://{BUCKET}/kept/")
        run("delete", "rm", f"s3://{BUCKET}/set/*")
    return steps.costs_s
