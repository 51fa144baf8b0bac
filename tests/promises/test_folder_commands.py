"""Every interface treats a tree alike, and no interruption leaves a folder that looks finished.

Each row has a folder of its own, with an empty file, an imported directory that has a symlink, and
a name under another tag. Its last file has an ordinary name that sorts first.
"""

import subprocess
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.errors import GossipcacheError, TimedOut
from gossipcache.home.directory import Home
from gossipcache.node.commands.copy import Copier
from gossipcache.node.names.deleter import Deleter
from tests.embedded import EmbeddedDaemon
from tests.gateway.conftest import GatewayClient
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

FILES = {"empty": b"", "inner/a": b"a", "shard-0": b"0", "shard-1": b"1"}
LAST_FILE = "DONE"
CONTENTS = FILES | {"model/weights": b"w", "model/link": b"w", LAST_FILE: b"done"}
NAMES = {*FILES, "model", LAST_FILE}


class Refused(Exception):
    """A command has exited with an error, or a gateway has answered with one."""


def run_command(verb, daemon, tag, *operands):
    command = [sys.executable, "-m", "gossipcache", "--home", daemon.home.path, verb, "-t", tag]
    command += ["--yes"] if "delete" in command else []
    finished = subprocess.run([*command, *operands], capture_output=True, timeout=120, check=False)
    if finished.returncode:
        raise Refused(finished.stderr)


def call_library(method, daemon, tag, *operands):
    getattr(daemon.cache, method)(*operands, tag)


def call_async(method, daemon, tag, *operands):
    async def call():
        async with AsyncCache(daemon.home.path, start=False) as cache:
            await getattr(cache, method)(*operands, tag)

    trio.run(call)


def call_fsspec(method, daemon, tag, *operands):
    def spell(operand):
        is_local = isinstance(operand, Path)
        return str(operand) if is_local else operand.rstrip("/") + (tag and f"?tag={tag}")

    files = CacheFileSystem(str(daemon.home.path), start=False)
    getattr(files, method)(*map(spell, operands), recursive=True)


def request_webdav(method, daemon, _tag, source, target=None):
    gateway = GatewayClient(SimpleNamespace(home=daemon.home.path))
    headers = {"Destination": f"/cache/{target}"} if target else {}
    if (status := gateway(method, f"/cache/{source}", None, headers).status) >= 300:
        raise Refused(status)


def bind(call, *methods):
    verbs = ("copy", "move", "delete", "export")
    return {verb: partial(call, method) for verb, method in zip(verbs, methods, strict=False)}


INTERFACES = {
    "command": bind(run_command, "cp", "mv", "delete", "export"),
    "Cache": bind(call_library, "copy", "move", "delete", "export"),
    "AsyncCache": bind(call_async, "copy", "move", "delete", "export"),
    "fsspec": bind(call_fsspec, "copy", "mv", "rm", "get"),
    "WebDAV": bind(request_webdav, "COPY", "MOVE", "DELETE"),
}


def get_tag(interface):
    return "" if interface == "WebDAV" else "v1"  # A URL has no tag.


@pytest.fixture
def daemon(tmp_path):
    model = tmp_path / "model"
    model.mkdir()
    (model / "weights").write_bytes(b"w")
    (model / "link").symlink_to("weights")
    with EmbeddedDaemon(Home(tmp_path / "home"), {"gateway.listen": "127.0.0.1:0"}) as node:
        for interface in INTERFACES:
            folder, tag = f"{interface}/old/", get_tag(interface)
            for path, content in FILES.items():
                node.cache.import_bytes(content, folder + path, tag)
            node.cache.import_file(model, f"{folder}model", tag)
            node.cache.import_bytes(CONTENTS[LAST_FILE], folder + LAST_FILE, tag)
            node.cache.import_bytes(b"other", f"{folder}shard-0", "other")
        yield node


def list_names(daemon, folder, tag):
    entries = daemon.cache.list(folder)
    return {entry.name.removeprefix(folder) for entry in entries if entry.tag == tag}


def read_tree(root):
    files = (path for path in root.rglob("*") if path.is_file())
    return {str(path.relative_to(root)): path.read_bytes() for path in files}


def test_interfaces_copy_move_export_and_delete_the_same_tree(subtests, daemon, tmp_path):
    def check(interface):
        calls, tag = INTERFACES[interface], get_tag(interface)
        old, copied, moved = (f"{interface}/{name}/" for name in ("old", "copied", "moved"))
        calls["copy"](daemon, tag, old, copied)
        calls["move"](daemon, tag, old, moved)
        assert [entry.tag for entry in daemon.cache.list(old)] == ["other"]
        for folder in (copied, moved):
            assert list_names(daemon, folder, tag) == NAMES
            assert not list_names(daemon, folder, "other")
            checkout = daemon.cache.get(folder, tag)
            assert (read_tree(checkout), (checkout / "model/link").is_symlink()) == (CONTENTS, True)
        if "export" in calls:
            calls["export"](daemon, tag, moved, tmp_path / interface)
            assert read_tree(tmp_path / interface) == CONTENTS
        if interface == "WebDAV":  # It deletes no imported directory, and then nothing beside it.
            with pytest.raises(Refused):
                calls["delete"](daemon, tag, moved)
            assert list_names(daemon, moved, tag) == NAMES
            daemon.cache.delete(f"{moved}model")
        daemon.cache.import_bytes(b"other", f"{moved}shard-0", "other")
        calls["delete"](daemon, tag, moved)
        assert [entry.tag for entry in daemon.cache.list(moved)] == ["other"]

    check_cells(subtests, {interface: partial(check, interface) for interface in INTERFACES})


@pytest.mark.parametrize(
    "step", [(Copier, "copy_many"), (Deleter, "delete_many")], ids=["copy", "delete"]
)
@pytest.mark.parametrize("path", ["shard-0", LAST_FILE])
def test_interrupted_move_leaves_one_folder_whole_and_no_other_finished(
    subtests, daemon, monkeypatch, step, path
):
    run_batch = getattr(*step)

    async def fail_one_file(service, requests, *arguments):
        failing = [request.task.cid.endswith(f"/old/{path}") for request in requests]
        others = [request for request, fails in zip(requests, failing, strict=True) if not fails]
        outcomes = iter(await run_batch(service, others, *arguments))
        return [
            TimedOut("cannot go on: interrupted") if fails else next(outcomes) for fails in failing
        ]

    def check(interface):
        tag, old, new = get_tag(interface), f"{interface}/old/", f"{interface}/new/"
        with pytest.raises((Refused, GossipcacheError)):
            INTERFACES[interface]["move"](daemon, tag, old, new)
        folders = [list_names(daemon, folder, tag) for folder in (old, new)]
        assert NAMES in folders
        assert all(names == NAMES for names in folders if LAST_FILE in names)

    monkeypatch.setattr(*step, fail_one_file)
    check_cells(subtests, {interface: partial(check, interface) for interface in INTERFACES})
