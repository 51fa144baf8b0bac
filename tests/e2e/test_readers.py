"""The source sends about one copy, however many machines read, and through whichever interface."""

import hashlib
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from gossipcache.requests import StatusRequest
from gossipcache.testing import LocalNode, cluster
from tests.control import call_api
from tests.e2e.cluster import PIECE_BYTES
from tests.gateway.conftest import GatewayClient

pytestmark = pytest.mark.slow

READERS = 4
FILE_BYTES = 128 * PIECE_BYTES
RANGE_BYTES = 3 * PIECE_BYTES // 2
"""Every range has a piece that it needs only a part of."""
CONCURRENT_RANGES = 10
MAX_COPIES = 2.0
"""Readers that bypass the swarm cost three to four copies, and readers that use it about 1.1.

The margin is for a busy machine, on which a reader gives up on a starved peer and asks the source.
`python -m bench readers` checks the goal of 1.2.
"""


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[LocalNode]]:
    settings = {"gateway.listen": "127.0.0.1:0", "transfer.leaf_size_bytes": PIECE_BYTES}
    with cluster(nodes=1 + READERS, settings=settings) as started:
        # A slow source makes the reads overlap, however far apart they start.
        call_api(started[0].client, "PUT", "/v1/limits", body={"upload_rate": "1MiB/s"})
        yield started


def read_opened_file(name: str, node: LocalNode) -> bytes:
    with node.open(name) as file:
        return b"".join(iter(partial(file.read, PIECE_BYTES), b""))


def get(path: str, node: LocalNode) -> bytes:
    return GatewayClient(node)("GET", path).body


def get_in_ranges(path: str, node: LocalNode) -> bytes:
    def get_range(start: int) -> bytes:
        headers = {"range": f"bytes={start}-{start + RANGE_BYTES - 1}"}
        return GatewayClient(node)("GET", path, headers=headers).body

    with ThreadPoolExecutor(CONCURRENT_RANGES) as pool:
        return b"".join(pool.map(get_range, range(0, FILE_BYTES, RANGE_BYTES)))


def count_sent_bytes(node: LocalNode) -> int:
    return node.client.send(StatusRequest()).metrics["sent_bytes_piece"]


def check_copies(nodes: list[LocalNode], read: Callable[[LocalNode], bytes], data: bytes) -> None:
    source, *readers = nodes
    sent_before_bytes = count_sent_bytes(source)
    with ThreadPoolExecutor(READERS) as pool:
        assert set(pool.map(read, readers)) == {data}
    copies = (count_sent_bytes(source) - sent_before_bytes) / FILE_BYTES
    assert 1 <= copies < MAX_COPIES


@pytest.mark.parametrize(
    ("read", "target"),
    [
        (read_opened_file, "{digest}"),
        (get, "/v2/image/blobs/{digest}"),
    ],
    ids=["open", "oci"],
)
def test_source_sends_about_one_copy_when_digest_is_streamed(
    nodes: list[LocalNode], read: Callable[[str, LocalNode], bytes], target: str
) -> None:
    data = os.urandom(FILE_BYTES)
    digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
    nodes[0].import_bytes(data, digest)
    check_copies(nodes, partial(read, target.format(digest=digest)), data)


@pytest.mark.parametrize(
    ("read", "prefix"), [(get, "/cache"), (get_in_ranges, "/s3")], ids=["http", "s3-ranges"]
)
def test_source_sends_about_one_copy_when_file_is_streamed(
    nodes: list[LocalNode], read: Callable[[str, LocalNode], bytes], prefix: str
) -> None:
    data, name = os.urandom(FILE_BYTES), f"bucket/{read.__name__}"
    nodes[0].import_bytes(data, name)
    check_copies(nodes, partial(read, f"{prefix}/{name}"), data)


def test_source_sends_about_one_copy_when_model_is_streamed(
    nodes: list[LocalNode], tmp_path: Path
) -> None:
    data = os.urandom(FILE_BYTES)
    (tmp_path / "weights").write_bytes(data)
    nodes[0].import_file(tmp_path, "team/model")
    check_copies(nodes, partial(get, "/team/model/resolve/main/weights"), data)
