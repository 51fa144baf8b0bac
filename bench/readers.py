"""Read one file on four machines at once, through each interface, and compare with `export`.

Copies are counted at the source's network interface, so they include about 5% of packet headers.
"""

import hashlib
import os
import sys
import zlib
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median

from bench.contenders import HTTP_PORT, NODE_PORT
from bench.measure import Contender, Process, Sample, compute_speedup, run_interleaved
from bench.netns import Machine, create_network
from bench.nodes import NodeProcess, list_checkouts, run_cluster, use_checkout
from bench.report import BenchmarkParams, Figure, Report
from gossipcache import Cache

PARTS = (
    "export",
    "stdout",
    "open",
    "http",
    "s3",
    "s3-ranges",
    "directory-ranges",
    "hub",
    "oci",
    "mirror",
    "cold-mirror",
)
"""`directory-ranges` reads a file inside a directory through S3. `mirror` reads what the source has
mirrored earlier, and `cold-mirror` what no node has yet."""
READERS = 4
LINK_BYTES_PER_S = 40_000_000
"""320 Mbit/s each way, so that the network is the bottleneck even with five nodes on two CPUs."""
MAX_COPIES = 1.2
MAX_DURATION_RATIO = 1.25
GATEWAY_ADDRESS = "127.0.0.1:7180"
_CLIENT_SCRIPT = Path(__file__).with_name("reader_client.py")


@dataclass(frozen=True)
class _Content:
    """A file of random bytes, which the origin serves as a layer of the image `bench`."""

    path: Path
    digest: str
    crc32: int

    @classmethod
    def create(cls, job: BenchmarkParams) -> _Content:
        data = os.urandom(job.size_bytes)
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        path = job.directory / "origin/v2/bench/blobs" / digest
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return cls(path, digest, zlib.crc32(data))


@dataclass
class _Swarm:
    """A source and its readers, and what their runs have measured besides the duration."""

    job: BenchmarkParams
    machines: Sequence[Machine]
    nodes: Sequence[NodeProcess]
    origin: Machine
    copies: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    first_byte_s: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    def publish(self, content: _Content) -> None:
        """Give the source `content` as a file, a layer and a model."""
        source = self.nodes[0]
        model = source.home.with_name("model")
        model.mkdir()
        (model / "weights").hardlink_to(content.path)
        source.run_command("import", "-i", "bench/file", str(content.path))
        source.run_command("import", "-i", content.digest, str(content.path))
        source.run_command("import", "-i", "bench/model", str(model))

    def run(self, part: str, content: _Content) -> Sample:
        """Time one read on every reader, and then empty their stores."""
        source, *readers = self.nodes
        if part in ("mirror", "cold-mirror"):
            content = _Content.create(self.job)  # Mirrored files cannot be deleted by name.
        if part == "mirror":
            self._read(part, [source], content)
        before = [machine.read_traffic().sent_bytes for machine in self.machines]
        first_byte_s, duration_s = self._read(part, readers, content)
        for reader in readers:
            reader.wait_for_downloads()
        after = [machine.read_traffic().sent_bytes for machine in self.machines]
        sent_bytes = [end - start for start, end in zip(before, after, strict=True)]
        # Any of the readers may be the one that fetches a cold file from the origin.
        source_bytes = max(sent_bytes) if part == "cold-mirror" else sent_bytes[0]
        self.copies[part].append(source_bytes / self.job.size_bytes)
        self.first_byte_s[part].append(first_byte_s)
        self.job.log(f"{part}: {self.copies[part][-1]:.2f} copies")
        for reader in readers:
            with Cache(reader.home, start=False) as cache:
                for task in cache.list(local=True):
                    cache.delete(task.name, local=True)
        return Sample(duration_s, 0.0)

    def _read(
        self, part: str, readers: Sequence[NodeProcess], content: _Content
    ) -> tuple[float, float]:
        """Return the median time until the first byte, and the time until all have finished."""
        with ExitStack() as stack:
            clients = []
            for reader in readers:
                arguments = self._build_client_arguments(part, reader, content)
                client = Process(
                    [*reader.enter, sys.executable, "-P", str(_CLIENT_SCRIPT), *arguments]
                )
                stack.callback(client.stop)
                clients.append(client)
            for client in clients:
                client.read_line()
            for client in clients:
                client.write_line("start")
            results = [client.read_line().split() for client in clients]
        first_byte_s, last_byte_s, checksums = zip(*results, strict=True)
        if set(checksums) != {str(content.crc32)}:
            raise RuntimeError(f"cannot measure {part}: a reader received wrong content")
        return median(map(float, first_byte_s)), max(map(float, last_byte_s))

    def _build_client_arguments(
        self, part: str, reader: NodeProcess, content: _Content
    ) -> list[str]:
        gateway = f"http://{GATEWAY_ADDRESS}"
        export = reader.build_command("export", "-q", "bench/file")
        mirrored = f"{gateway}/v2/{self.origin.address}_{HTTP_PORT}/bench/blobs/{content.digest}"
        return {
            "export": ["file", f"{reader.home}-output", *export],
            "stdout": ["stdout", *export, "-"],
            "open": ["open", str(reader.home), "bench/file"],
            "http": ["get", f"{gateway}/cache/bench/file"],
            "s3": ["get", f"{gateway}/s3/bench/file"],
            "s3-ranges": ["ranges", f"{gateway}/s3/bench/file"],
            "directory-ranges": ["ranges", f"{gateway}/s3/bench/model/weights"],
            "hub": ["get", f"{gateway}/bench/model/resolve/main/weights"],
            "oci": ["get", f"{gateway}/v2/bench/blobs/{content.digest}"],
            "mirror": ["get", mirrored],
            "cold-mirror": ["get", mirrored],
        }[part]


def measure_readers(job: BenchmarkParams) -> Report:
    """Read a file on four machines through each interface, and count the source's copies."""
    parts = [part for part in PARTS if part == "export" or part in (job.parts or PARTS)]
    content = _Content.create(job)
    swarms: dict[str, _Swarm] = {}
    contenders: dict[str, Contender] = {}
    with ExitStack() as stack:
        for name, checkout in list_checkouts(job.baseline).items():
            swarm = swarms[name] = stack.enter_context(_run_swarm(job, name, checkout))
            swarm.publish(content)
            for part in parts:
                contenders[f"{part}, {name}"] = partial(swarm.run, part, content)
        samples = run_interleaved(contenders, job.runs, job.log, warm_bytes=8 * job.size_bytes)
    export_s = median(sample.seconds for sample in samples["export, current"])
    figures = [Figure("export: duration", export_s, "s")]
    for part in parts:
        figures += _build_figures(part, swarms, samples)
    return Report(figures)


@contextmanager
def _run_swarm(job: BenchmarkParams, name: str, checkout: Path) -> Iterator[_Swarm]:
    with ExitStack() as stack:
        network = stack.enter_context(create_network(job.directory / name, 2 + READERS))
        origin, *others = network.machines
        root = job.directory / "origin"
        origin.start_process(sys.executable, "-m", "http.server", "-d", root, str(HTTP_PORT))
        machines = [use_checkout(machine, checkout) for machine in others]
        settings = {
            "gateway.listen": GATEWAY_ADDRESS,
            "gateway.copies": "1",  # Or else a reader would get a copy of what the source mirrors.
            "gateway.oci_origins": f"http://{origin.address}:{HTTP_PORT}",
        }
        cluster = run_cluster(
            machines, job.directory / name / "nodes", NODE_PORT, settings=settings
        )
        nodes = stack.enter_context(cluster)
        for machine in network.machines:
            network.limit_bandwidth(machine, LINK_BYTES_PER_S)
        yield _Swarm(job, machines, nodes, origin)


def _build_figures(
    part: str, swarms: Mapping[str, _Swarm], samples: Mapping[str, Sequence[Sample]]
) -> Iterator[Figure]:
    for name, swarm in swarms.items():
        is_current = name == "current"
        label = part if is_current else f"{part}, {name}"
        # The first run is the warm-up.
        copies = median(swarm.copies[part][1:])
        first_byte_ms = 1000 * median(swarm.first_byte_s[part][1:])
        ratio = compute_speedup(samples, "export, current", f"{part}, {name}")
        yield Figure(f"{label}: copies", copies, at_most=MAX_COPIES if is_current else None)
        if part != "export":
            # A cold read includes the fetch from the origin, which an export does not.
            goal = MAX_DURATION_RATIO if is_current and part != "cold-mirror" else None
            yield Figure(f"{label}: duration vs export", ratio, "times", at_most=goal)
            yield Figure(f"{label}: first byte", first_byte_ms, "ms")
