"""A listing is complete, or it fails. Nor does a lookup call a name absent that may exist.

Each row is an interface. The columns are a healthy cluster, one in which the holder of a directory
is off, and a node that has missed all writes and has no quorum. A second table has the requests
that list something by its name, which must not take a mistyped one for empty.
"""

import json
import re
import subprocess
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.errors import NodeUnreachable, NotFound, PartialFailure, TimedOut
from gossipcache.testing import cluster
from tests.gateway.conftest import GatewayClient, GatewayResponse
from tests.gateway.oci.test_api import push_image
from tests.gateway.s3.test_api import xml_texts
from tests.gateway.test_inner_paths import write_files
from tests.gateway.test_no_quorum import SETTINGS, restart_alone
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

MODEL_FILES = ("config", "shards/1", "shards/2")
MODEL_PATHS = frozenset(f"team/model/{path}" for path in MODEL_FILES)
PATHS = MODEL_PATHS | {"team/readme"}
UNAVAILABLE_EXIT_CODES = (NodeUnreachable.exit_code, TimedOut.exit_code, PartialFailure.exit_code)


class UnavailableError(Exception):
    """An interface has said that it cannot answer now."""


def request(gateway: GatewayClient, url: str, method: str = "GET") -> GatewayResponse:
    response = gateway(method, url)
    if response.status in (503, 504):
        raise UnavailableError
    return response


def has_url(url: str, gateway: GatewayClient, method: str = "HEAD") -> bool:
    return request(gateway, url, method).status != 404


def run_command(gateway: GatewayClient, *arguments: str) -> Any:
    """Return the JSON output of a command, or None if it finds nothing."""
    command = [sys.executable, "-m", "gossipcache", "--home", str(gateway.node.home), "--json"]
    done = subprocess.run([*command, *arguments], capture_output=True, timeout=90, check=False)
    if done.returncode in UNAVAILABLE_EXIT_CODES:
        raise UnavailableError
    assert done.returncode in (0, NotFound.exit_code), done.stderr
    return None if done.returncode else json.loads(done.stdout)


def expand(entries: Iterable[Any], list_files: Callable[[str], Any]) -> list[str]:
    """Return the paths in the JSON results of an interface that lists names and files apart."""
    paths = []
    for entry in entries:
        name = entry["name"]
        if entry["kind"] == "tree":
            paths += [f"{name}/{file['path']}" for file in list_files(name)["files"]]
        else:
            paths.append(name)
    return paths


def list_with_commands(gateway: GatewayClient) -> list[str]:
    entries = run_command(gateway, "ls", "team/")["entries"]
    return expand(entries, partial(run_command, gateway, "ls", "--files"))


def list_with_library(gateway: GatewayClient) -> list[str]:
    paths = []
    for entry in gateway.node.list("team/"):
        files = gateway.node.files(entry.name) if entry.kind == "tree" else ()
        paths += [f"{entry.name}/{file.path}" for file in files] or [entry.name]
    return paths


def open_file_system(gateway: GatewayClient) -> CacheFileSystem:
    return CacheFileSystem(str(gateway.node.home), start=False, skip_instance_cache=True)


def list_with_s3(version: int, gateway: GatewayClient) -> list[str]:
    url, parameter, element = {
        1: ("/s3/team?max-keys=2", "marker", "NextMarker"),
        2: ("/s3/team?max-keys=2&list-type=2", "continuation-token", "NextContinuationToken"),
    }[version]
    paths, query = list[str](), ""
    while True:
        page = request(gateway, url + query)
        paths += [f"team/{key}" for key in xml_texts(page, "Key")]
        if xml_texts(page, "IsTruncated") != ["true"]:
            return paths
        query = f"&{parameter}={xml_texts(page, element)[0]}"


def list_with_http(gateway: GatewayClient, directory: str = "team/") -> list[str]:
    paths: list[str] = []
    for name in re.findall('href="./(.*?)"', request(gateway, f"/cache/{directory}").body.decode()):
        path = directory + name
        paths += list_with_http(gateway, path) if path.endswith("/") else [path]
    return paths


def list_with_webdav(gateway: GatewayClient) -> list[str]:
    hrefs = xml_texts(request(gateway, "/cache/team/", "PROPFIND"), "href")
    return [href.removeprefix("/cache/") for href in hrefs if not href.endswith("/")]


def list_with_hub(gateway: GatewayClient) -> list[str]:
    entries = json.loads(request(gateway, "/api/models/team/model/tree/main?recursive=1").body)
    return [f"team/model/{entry['path']}" for entry in entries if entry["type"] == "file"]


def list_with_registry(gateway: GatewayClient) -> list[str]:
    return [
        f"{name}:{tag}"
        for name in json.loads(request(gateway, "/v2/_catalog").body)["repositories"]
        for tag in json.loads(request(gateway, f"/v2/{name}/tags/list").body)["tags"]
    ]


def list_with_console(gateway: GatewayClient) -> list[str]:
    def list_files(name: str) -> Any:
        url = f"/ui/api/entries/{name.replace('/', '%2F')}/files"
        return json.loads(request(gateway, url).body)

    page = json.loads(request(gateway, "/ui/api/entries?all=true&prefix=team/").body)
    if page["silent"]:  # The page then says that the list is incomplete.
        raise UnavailableError
    return expand(page["entries"], list_files)


@dataclass(frozen=True)
class Row:
    list_paths: Callable[[GatewayClient], Iterable[str]]
    has_entry: Callable[[GatewayClient], bool]
    """Looks up one of `expected`."""
    expected: frozenset[str] = PATHS


ROWS = {
    "commands": Row(list_with_commands, lambda at: bool(run_command(at, "stat", "team/readme"))),
    "library": Row(list_with_library, lambda at: at.node.exists("team/readme")),
    "fsspec": Row(
        lambda at: open_file_system(at).find("team"),
        lambda at: open_file_system(at).exists("team/readme"),
    ),
    "S3 v1": Row(partial(list_with_s3, 1), partial(has_url, "/s3/team/readme")),
    "S3 v2": Row(partial(list_with_s3, 2), partial(has_url, "/s3/team")),
    "HTTP": Row(list_with_http, partial(has_url, "/cache/team/readme")),
    "WebDAV": Row(list_with_webdav, partial(has_url, "/cache/team/readme", method="PROPFIND")),
    "Hub API": Row(list_with_hub, partial(has_url, "/team/model/resolve/main/config"), MODEL_PATHS),
    "registry": Row(
        list_with_registry, partial(has_url, "/v2/app/manifests/v1"), frozenset(["app:v1"])
    ),
    "console": Row(
        list_with_console, partial(has_url, "/ui/api/entries/team%2Freadme", method="GET")
    ),
}


def check_complete(row: Row, gateway: GatewayClient) -> None:
    assert sorted(row.list_paths(gateway)) == sorted(row.expected)
    assert row.has_entry(gateway)


def check_complete_or_failing(row: Row, gateway: GatewayClient) -> None:
    with suppress(UnavailableError, NodeUnreachable, TimedOut):
        assert sorted(row.list_paths(gateway)) == sorted(row.expected)
    with suppress(UnavailableError, NodeUnreachable, TimedOut):
        assert row.has_entry(gateway)


def publish(gateway: GatewayClient, source: Path) -> None:
    gateway.node.import_file(write_files(source, dict.fromkeys(MODEL_FILES, b"x")), "team/model")
    gateway.node.import_bytes(b"text", "team/readme")
    push_image(gateway, "v1")


def check_rows(
    subtests: pytest.Subtests, check: Callable[[Row, GatewayClient], None], gateway: GatewayClient
) -> None:
    check_cells(subtests, {name: partial(check, row, gateway) for name, row in ROWS.items()})


@pytest.mark.both_kinds
def test_listing_is_complete(subtests: pytest.Subtests, tmp_path: Path) -> None:
    with cluster(2, SETTINGS) as (writer, reader):
        publish(GatewayClient(writer), tmp_path)
        check_rows(subtests, check_complete, GatewayClient(reader))


@pytest.mark.both_kinds
def test_listing_has_files_behind_symlinks(subtests: pytest.Subtests, tmp_path: Path) -> None:
    def check(row: Row, gateway: GatewayClient) -> None:
        linked = (
            {"team/model/latest/1", "team/model/latest/2"}
            if "team/model/config" in row.expected
            else set()
        )
        assert sorted(row.list_paths(gateway)) == sorted(row.expected | linked)

    (tmp_path / "empty").mkdir()
    for link, target in {"latest": "shards", "loop": ".", "dangling": "nothing"}.items():
        (tmp_path / link).symlink_to(target)
    with cluster(1, SETTINGS) as (node,):
        gateway = GatewayClient(node)
        publish(gateway, tmp_path)
        check_rows(subtests, check, gateway)


MISTYPED_REQUESTS = {
    "HTTP": ("GET", "/cache/taem/", ""),
    "HTTP inside a directory": ("GET", "/cache/team/model/shrads/", ""),
    "WebDAV of depth 0": ("PROPFIND", "/cache/taem/", "0"),
    "WebDAV of depth 1": ("PROPFIND", "/cache/taem/", "1"),
    "WebDAV of any depth": ("PROPFIND", "/cache/taem/", "infinity"),
    "WebDAV without a slash": ("PROPFIND", "/cache/taem", "1"),
    "WebDAV inside a directory": ("PROPFIND", "/cache/team/model/shrads/", "1"),
    "WebDAV of a file": ("PROPFIND", "/cache/team/readme/", "1"),
    "WebDAV of a build cache": ("PROPFIND", "/cache/build-cache/taem/", "1"),
    "S3 v1": ("GET", "/s3/taem", ""),
    "S3 v2": ("GET", "/s3/taem?list-type=2", ""),
    "Hub repository": ("GET", "/api/models/team/modle/tree/main", ""),
    "Hub revision": ("GET", "/api/models/team/model/tree/mian", ""),
    "Hub directory": ("GET", "/api/models/team/model/tree/main/shrads", ""),
    "Hub refs": ("GET", "/api/models/team/modle/refs", ""),
    "registry": ("GET", "/v2/pap/tags/list", ""),
    "console": ("GET", "/ui/api/entries/team%2Fmodle/files", ""),
}


@pytest.mark.both_kinds
def test_listing_fails_when_name_is_mistyped(subtests: pytest.Subtests, tmp_path: Path) -> None:
    def check_request(method: str, url: str, depth: str) -> None:
        assert gateway(method, url, headers={"Depth": depth} if depth else {}).status == 404

    def check_call(call: Callable[[], object]) -> None:
        with pytest.raises((NotFound, FileNotFoundError)):
            call()

    def check_command(*arguments: str) -> None:
        assert run_command(gateway, *arguments) is None

    with cluster(1, SETTINGS) as (node,):
        gateway, output = GatewayClient(node), str(tmp_path / "output")
        publish(gateway, tmp_path / "source")
        files = open_file_system(gateway)
        cells = {name: partial(check_request, *row) for name, row in MISTYPED_REQUESTS.items()}
        cells |= {
            "ls --files": partial(check_command, "ls", "--files", "team/modle"),
            "export": partial(check_command, "export", "taem/", output),
            "Cache.files": partial(check_call, partial(node.files, "team/model/shrads")),
            "Cache.get": partial(check_call, partial(node.get, "taem/")),
            "fsspec ls": partial(check_call, partial(files.ls, "taem/")),
            "fsspec get": partial(check_call, partial(files.get, "taem/", output, recursive=True)),
        }
        check_cells(subtests, cells)


@pytest.mark.both_kinds
def test_listing_omits_nothing_when_holder_is_off(
    subtests: pytest.Subtests, tmp_path: Path
) -> None:
    with cluster(3, {**SETTINGS, "transfer.no_progress_timeout_s": 5}) as (writer, reader, _):
        publish(GatewayClient(writer), tmp_path)
        writer.kill()
        check_rows(subtests, check_complete_or_failing, GatewayClient(reader))


@pytest.mark.parametrize("size", [2, 3])
def test_listing_omits_nothing_when_node_has_missed_writes_and_has_no_quorum(
    subtests: pytest.Subtests, tmp_path: Path, size: int
) -> None:
    with cluster(size, SETTINGS) as (reader, writer, *others):
        reader.kill()
        publish(GatewayClient(writer), tmp_path)
        for node in (writer, *others):
            node.kill()
        check_rows(subtests, check_complete_or_failing, restart_alone(reader))
