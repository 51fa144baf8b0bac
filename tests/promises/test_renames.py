"""A copy or a move has its content, even if its record comes after the holder has given up.

Each row gives the file `ROW/old/file` the name `ROW/new/file`, on a machine that does not have it.
"""

import math
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.dht.records.client import RecordClient
from gossipcache.home.directory import Home
from gossipcache.model.ids import derive_task_id
from gossipcache.node.references.reconciler import Reconciler
from tests.embedded import EmbeddedDaemon
from tests.gateway.conftest import GatewayClient
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

SHORT_TTL_S = 1.0


def run_command(verb, daemon, old, new):
    command = [sys.executable, "-m", "gossipcache", "--home", daemon.home.path, verb, old, new]
    subprocess.run(command, check=True, timeout=60)


def move_async(daemon, old, new):
    async def move():
        async with AsyncCache(daemon.home.path, start=False) as cache:
            await cache.move(old, new)

    trio.run(move)


def open_files(daemon):
    return CacheFileSystem(str(daemon.home.path), start=False)


def request(daemon, method, path, headers):
    gateway = GatewayClient(SimpleNamespace(home=daemon.home.path))
    assert gateway(method, path, None, headers).status < 300


def request_webdav(method, daemon, old, new):
    request(daemon, method, f"/cache/{old}", {"Destination": f"/cache/{new}"})


def on_folders(row):
    return lambda daemon, old, new: row(daemon, old.removesuffix("file"), new.removesuffix("file"))


ROWS = {
    "cp": partial(run_command, "cp"),
    "mv": partial(run_command, "mv"),
    "mv of a folder": on_folders(partial(run_command, "mv")),
    "Cache.copy": lambda daemon, old, new: daemon.cache.copy(old, new),
    "Cache.move": lambda daemon, old, new: daemon.cache.move(old, new),
    "AsyncCache.move": move_async,
    "fsspec cp": lambda daemon, old, new: open_files(daemon).cp(old, new),
    "fsspec mv": lambda daemon, old, new: open_files(daemon).mv(old, new),
    "fsspec mv of a folder": on_folders(
        lambda daemon, old, new: open_files(daemon).mv(old, new, recursive=True)
    ),
    "WebDAV COPY": partial(request_webdav, "COPY"),
    "WebDAV MOVE": partial(request_webdav, "MOVE"),
    "WebDAV MOVE of a folder": on_folders(partial(request_webdav, "MOVE")),
    "S3 copy": lambda daemon, old, new: request(
        daemon, "PUT", f"/s3/{new}", {"x-amz-copy-source": old}
    ),
}


def test_new_name_has_a_copy_when_its_record_comes_late(subtests, tmp_path, monkeypatch):
    hold, publish, expired = Reconciler.hold, RecordClient.publish, set()

    def hold_briefly(reconciler, signed, publisher, ttl_s=SHORT_TTL_S):
        hold(reconciler, signed, publisher, ttl_s if ttl_s == math.inf else SHORT_TTL_S)

    async def publish_late(records, writes, timeout_s):
        for task_id in (write.manifest.task_id for write in writes):
            while holder.node.services.catalog.get_references(task_id):  # noqa: ASYNC110
                await trio.sleep(0.05)
            expired.add(task_id)
        return await publish(records, writes, timeout_s)

    def check(row, folder):
        new = f"{folder}/new/file"
        row(mover, f"{folder}/old/file", new)
        assert derive_task_id(new, "") in expired
        assert holder.cache.stat(new, local=True).local.complete
        assert mover.cache.read(new) == folder.encode()

    with EmbeddedDaemon(Home(tmp_path), {"gateway.listen": "127.0.0.1:0"}) as mover:
        holder = mover.add_peer(settings={"roles": "peer,scheduler"})
        folders = {title: f"team/{number}" for number, title in enumerate(ROWS)}
        for folder in folders.values():
            holder.put(f"{folder}/old/file", folder.encode())
        monkeypatch.setattr(Reconciler, "hold", hold_briefly)
        monkeypatch.setattr(RecordClient, "publish", publish_late)
        check_cells(
            subtests, {title: partial(check, ROWS[title], folders[title]) for title in ROWS}
        )
