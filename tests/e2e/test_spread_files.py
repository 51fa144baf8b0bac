"""Each interface can write files that add up to more than its machine holds."""

import os
import subprocess
import sys

import fsspec
import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.errors import NoSpace
from gossipcache.testing import cluster

pytestmark = pytest.mark.slow

SIZE = 1_100_000


@pytest.fixture(scope="module")
def nodes():
    with cluster(3, {"store.quota_bytes": "4MiB"}) as running:
        yield running


def run(node, *arguments, content=None):
    command = [sys.executable, "-m", "gossipcache", "--home", node.home, *map(str, arguments)]
    subprocess.run(command, input=content, capture_output=True, timeout=120, check=True)


def write_with_command(node, paths):
    run(node, "import", "--spread", paths[0])
    run(node, "import", "--spread", *paths[1:])


def write_with_stdin(node, paths):
    for path in paths:
        run(node, "import", "--spread", "-i", path.name, "-", content=path.read_bytes())


def write_with_import_file(node, paths):
    for path in paths:
        node.import_file(path, spread=True)


def write_with_import_files(node, paths):
    node.import_files(paths, spread=True)


def write_with_import_bytes(node, paths):
    for path in paths:
        node.import_bytes(path.read_bytes(), path.name, spread=True)


def write_with_open(node, paths):
    for path in paths:
        with node.open(path.name, "wb", spread=True) as file:
            file.write(path.read_bytes())


def write_with_async_open(node, paths):
    async def write(name, content):
        async with AsyncCache(node.home).open(name, "wb", spread=True) as file:
            await file.write(content)

    for path in paths:
        trio.run(write, path.name, path.read_bytes())


def write_with_fsspec_pipe(node, paths):
    files = fsspec.filesystem("gossipcache", home=str(node.home), spread="true")
    for path in paths:
        files.pipe_file(path.name, path.read_bytes())


def write_with_fsspec_put(node, paths):
    files = fsspec.filesystem("gossipcache", home=str(node.home), spread=True)
    files.put([str(path) for path in paths], [path.name for path in paths])


WRITERS = [
    write_with_command,
    write_with_stdin,
    write_with_import_file,
    write_with_import_files,
    write_with_import_bytes,
    write_with_open,
    write_with_async_open,
    write_with_fsspec_pipe,
    write_with_fsspec_put,
]


def make_files(directory, count, size):
    paths = [directory / f"shard-{number}" for number in range(count)]
    for path in paths:
        path.write_bytes(os.urandom(size))
    return paths


def check_and_delete(nodes, paths):
    assert tuple(nodes[1].read_many([path.name for path in paths])) == tuple(
        path.read_bytes() for path in paths
    )
    nodes[0].delete_prefix("shard-")


@pytest.mark.parametrize("write", WRITERS)
def test_spread_writes_more_than_one_quota(nodes, tmp_path, write):
    paths = make_files(tmp_path, 6, SIZE)
    write(nodes[0], paths)
    check_and_delete(nodes, paths)


def test_spread_writes_batches_that_exceed_one_quota(nodes, tmp_path):
    paths = make_files(tmp_path, 150, 50_000)
    nodes[0].import_files(paths, spread=True)
    check_and_delete(nodes, paths)


def test_full_machine_names_one_with_room(nodes, tmp_path):
    *paths, last = make_files(tmp_path, 4, SIZE)
    nodes[0].import_files(paths)
    with pytest.raises(NoSpace) as refusal:
        nodes[0].import_file(last)
    assert "spread=True" in refusal.value.hint
    (named,) = (node for node in nodes if f"on {node.status().node.name}," in refusal.value.hint)
    named.import_file(last)
    check_and_delete(nodes, [*paths, last])
