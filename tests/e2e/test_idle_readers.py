"""Tests that readers which need no data do not keep others from the nodes that have it."""

import random

import pytest

from gossipcache.requests import TransfersRequest
from gossipcache.schedule.assignments import MAX_CHILDREN_PER_PARENT
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import wait_until

pytestmark = pytest.mark.slow


def read_byte(node: LocalNode, offset: int) -> bytes:
    """Read one byte, which leaves a download on the node for a few seconds."""
    with node.open("data", whole=False) as file:
        file.seek(offset)
        return file.read(1)


def has_only_idle_downloads(node: LocalNode) -> bool:
    read_byte(node, 0)  # This keeps the download alive, but needs no new piece.
    transfers = node.client.send(TransfersRequest()).transfers
    return bool(transfers) and not any(transfer.sources for transfer in transfers)


@pytest.mark.parametrize("reader_count", [1, MAX_CHILDREN_PER_PARENT + 1])
def test_idle_readers_release_holder_and_can_read_again(reader_count: int) -> None:
    with cluster(nodes=reader_count + 1) as (holder, *readers):
        publisher = readers[-1]
        content = random.Random(1).randbytes(16 * 2**20)
        publisher.import_bytes(content, "data", copies=1)
        assert holder.read("data") == content
        wait_until(lambda: len(holder.stat("data").holders) == 2, "the holder has a copy")
        publisher.delete("data", local=True, force=True)

        for reader in readers:
            assert read_byte(reader, 0) == content[:1]
        wait_until(lambda: has_only_idle_downloads(publisher), "no reader has a parent")
        for number, reader in enumerate(reversed(readers), start=1):
            offset = len(content) - number * 2**20
            assert read_byte(reader, offset) == content[offset : offset + 1]
