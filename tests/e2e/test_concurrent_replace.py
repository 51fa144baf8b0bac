"""Three nodes replace one name while two others read it through every interface."""

import math
import random
import threading
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from blake3 import blake3

from gossipcache.testing import LocalNode, cluster
from tests.gateway.conftest import GatewayClient

NAME = "team/weights"
RANGE_BYTES = 4 * 2**20

Reader = Callable[[LocalNode, Path], bytes]


def export(node: LocalNode, output: Path) -> bytes:
    node.export(NAME, output, overwrite=True)
    return output.read_bytes()


def export_link(node: LocalNode, output: Path) -> bytes:
    node.export(NAME, output, overwrite=True, link=True)
    return output.read_bytes()


def get(node: LocalNode, _output: Path) -> bytes:
    return node.get(NAME).read_bytes()


def open_and_seek(node: LocalNode, _output: Path) -> bytes:
    """Read the file backwards, so that every range is a separate request."""
    with node.open(NAME) as file:
        ranges = []
        for offset in reversed(range(0, file.seek(0, 2), RANGE_BYTES)):
            file.seek(offset)
            ranges.append(file.read(RANGE_BYTES))
    return b"".join(reversed(ranges))


def gateway(node: LocalNode, _output: Path) -> bytes:
    response = GatewayClient(node)("GET", f"/cache/{NAME}")
    assert response.status == 200, response.body
    return response.body


READERS: tuple[Reader, ...] = (export, export_link, get, open_and_seek, gateway)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("replace_count", "max_bytes"),
    [
        (30, 4 * 2**20),
        pytest.param(2000, 4 * 2**20, marks=pytest.mark.soak),
        pytest.param(100, 256 * 2**20, marks=pytest.mark.soak),
    ],
)
def test_reads_neither_fail_nor_go_back_when_name_is_replaced(
    tmp_path: Path, replace_count: int, max_bytes: int
) -> None:
    versions_by_digest: defaultdict[str, list[int]] = defaultdict(list)
    finished = threading.Event()

    def replace(node: LocalNode, seed: int) -> None:
        rng = random.Random(seed)
        size = round(math.exp(rng.uniform(0, math.log(max_bytes))))
        data = blake3(b"%d" % seed).digest(size)  # Much faster than `rng.randbytes`.
        result = node.import_bytes(data, NAME, replace=True)
        versions_by_digest[blake3(data).hexdigest()].append(result.version)

    def write(node: LocalNode, seeds: range) -> None:
        for seed in seeds:
            replace(node, seed)

    def read(reader: Reader, node: LocalNode) -> list[str]:
        digests: list[str] = []
        while not (digests and finished.is_set()):
            digests.append(blake3(reader(node, tmp_path / reader.__name__)).hexdigest())
        return digests

    settings = {"gateway.listen": "127.0.0.1:0", "store.quota_bytes": 16 * max_bytes}
    with cluster(nodes=5, settings=settings) as nodes, ThreadPoolExecutor(8) as pool:
        replace(nodes[0], 0)
        reads = [pool.submit(read, reader, nodes[3 + i % 2]) for i, reader in enumerate(READERS)]
        writes = [
            pool.submit(write, nodes[i], range(1 + i, replace_count + 1, 3)) for i in range(3)
        ]
        try:
            for future in writes:
                future.result()
        finally:
            finished.set()
        observed = [future.result() for future in reads]

    for reader, digests in zip(READERS, observed, strict=True):
        print(f"{reader.__name__}: {len(digests)} reads of {len(set(digests))} versions")
        last_version = 0
        for digest in digests:
            assert digest in versions_by_digest, f"{reader.__name__} returned mixed content"
            newer = [version for version in versions_by_digest[digest] if version >= last_version]
            assert newer, f"{reader.__name__} returned an older version"
            last_version = min(newer)
