"""A write that gets less than it asked for fails, unless somebody sees the warning.

Each row is a way to write the name `ROW/new` with two copies. `ROW/source` exists, with one.
The columns are clusters whose other machines are healthy, full, off or missing.
"""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.errors import GossipcacheError, QuorumLost, TimedOut, TooFewCopies
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import wait_until
from tests.gateway.conftest import GatewayClient, GatewayResponse
from tests.gateway.oci.test_api import IMAGE, digest_of, make_manifest
from tests.gateway.s3.test_api import xml_texts
from tests.gateway.s3.test_multipart import complete
from tests.gateway.test_no_quorum import SETTINGS, wait_until_degraded
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

SIZE = 3 * 2**19
SMALL_QUOTA = "1MiB"
ERRORS_BY_STATUS = {503: QuorumLost, 507: TooFewCopies}


@dataclass(frozen=True)
class Writer:
    """What a row writes with."""

    gateway: GatewayClient
    folder: str
    path: Path
    """A local file with the content."""

    @property
    def name(self) -> str:
        return f"{self.folder}/new"

    @property
    def source(self) -> str:
        return f"{self.folder}/source"

    @property
    def content(self) -> bytes:
        return self.path.read_bytes()

    @property
    def node(self) -> LocalNode:
        return self.gateway.node

    @property
    def files(self) -> Any:
        return CacheFileSystem(str(self.node.home), start=False, copies=2)

    def request(self, *arguments: Any) -> GatewayResponse:
        return raise_for_status(self.gateway(*arguments))


def raise_for_status(response: GatewayResponse) -> GatewayResponse:
    if response.status >= 300:
        raise ERRORS_BY_STATUS.get(response.status, GossipcacheError)(response.body.decode())
    return response


def write_with_command(at: Writer) -> list[str]:
    command = [sys.executable, "-m", "gossipcache", "--home", str(at.node.home), "--json", "import"]
    command += ["--copies", "2", "-i", at.name, str(at.path)]
    done = subprocess.run(command, capture_output=True, timeout=90, check=True)
    return list(json.loads(done.stdout)["warnings"])


def write_with_console(at: Writer) -> list[str]:
    url = f"/ui/api/entries?name={at.name}&copies=2"
    headers = {"Content-Type": "application/octet-stream", "Accept": "application/json"}
    headers["Origin"] = f"http://{at.gateway.address}"
    return list(json.loads(at.request("POST", url, at.content, headers).body)["warnings"])


def write_file_object(mode: str, at: Writer) -> None:
    with at.node.open(at.name, mode, copies=2) as file:  # type: ignore[call-overload]
        file.write(at.content if "b" in mode else at.content.hex())


async def write_async_file(at: Writer) -> None:
    cache = AsyncCache(at.node.home, start=False)
    async with cache, cache.open(at.name, "wb", copies=2) as file:
        await file.write(at.content)


def write_in_transaction(at: Writer) -> None:
    files = CacheFileSystem(str(at.node.home), start=False, copies=2, skip_instance_cache=True)
    with files.transaction:
        files.pipe(at.name, at.content)


def append_with_fsspec(at: Writer) -> None:
    with at.files.open(at.name, "ab") as file:
        file.write(at.content)


def copy_with_webdav(method: str, at: Writer) -> None:
    at.request(method, f"/cache/{at.source}", None, {"Destination": f"/cache/{at.name}"})


def write_in_parts(at: Writer) -> None:
    (upload_id,) = xml_texts(at.request("POST", f"/s3/{at.name}?uploads"), "UploadId")
    upload = f"/s3/{at.name}?uploadId={upload_id}"
    etag = at.request("PUT", f"{upload}&partNumber=1", at.content).headers["etag"]
    response = raise_for_status(complete(at.gateway, upload, etag))
    if errors := xml_texts(response, "Message"):  # A slow response has begun with 200.
        raise TooFewCopies(errors[0])


def push_layer(at: Writer) -> None:
    at.request("POST", f"/v2/app/blobs/uploads/?digest={digest_of(at.content)}", at.content)


@dataclass(frozen=True)
class Row:
    write: Callable[[Writer], Any]
    shows_warnings: bool = False
    """If so, `write` returns them."""
    is_conditional: bool = False
    """If so, it needs a quorum even in a cluster of two."""
    get_name: Callable[[Writer], str] = lambda at: at.name


ROWS = {
    "import": Row(write_with_command, shows_warnings=True),
    "console": Row(write_with_console, shows_warnings=True),
    "import_bytes": Row(
        lambda at: at.node.import_bytes(at.content, at.name, copies=2).warnings, shows_warnings=True
    ),
    "Cache.open": Row(partial(write_file_object, "wb")),
    "Cache.open as text": Row(partial(write_file_object, "w")),
    "Cache.open exclusively": Row(partial(write_file_object, "xb"), is_conditional=True),
    "AsyncCache.open": Row(partial(trio.run, write_async_file)),
    "fsspec pipe": Row(lambda at: at.files.pipe(at.name, at.content)),
    "fsspec put": Row(lambda at: at.files.put_file(str(at.path), at.name)),
    "fsspec transaction": Row(write_in_transaction),
    "fsspec append": Row(append_with_fsspec, is_conditional=True),
    "fsspec cp": Row(lambda at: at.files.cp_file(at.source, at.name)),
    "fsspec mv": Row(lambda at: at.files.mv([at.source], [at.name])),
    "WebDAV PUT": Row(lambda at: at.request("PUT", f"/cache/{at.name}", at.content)),
    "WebDAV COPY": Row(partial(copy_with_webdav, "COPY")),
    "WebDAV MOVE": Row(partial(copy_with_webdav, "MOVE")),
    "S3 PUT": Row(lambda at: at.request("PUT", f"/s3/{at.name}", at.content)),
    "S3 copy": Row(
        lambda at: at.request("PUT", f"/s3/{at.name}", None, {"x-amz-copy-source": at.source})
    ),
    "S3 multipart": Row(write_in_parts),
    "registry": Row(push_layer, get_name=lambda at: digest_of(at.content)),
}
Table = dict[str, tuple[Row, Writer]]


def prepare(node: LocalNode, directory: Path) -> Table:
    gateway, table = GatewayClient(node), Table()
    for number, (title, row) in enumerate(ROWS.items()):
        writer = Writer(gateway, f"team/{number}", directory / str(number))
        writer.path.write_bytes(os.urandom(SIZE))
        node.import_bytes(os.urandom(SIZE), writer.source)
        table[title] = row, writer
    return table


def check_rows(
    subtests: pytest.Subtests, check: Callable[[Row, Writer], None], table: Table
) -> None:
    check_cells(subtests, {title: partial(check, *cell) for title, cell in table.items()})


def check_stored(row: Row, writer: Writer) -> None:
    row.write(writer)
    assert writer.node.stat(row.get_name(writer)).local.complete


def check_warns_or_raises(error: type[GossipcacheError], row: Row, writer: Writer) -> None:
    if row.shows_warnings:
        assert row.write(writer)
    else:
        with pytest.raises(error):
            row.write(writer)
    assert writer.node.stat(writer.source, local=True).local.complete


def shrink(node: LocalNode) -> None:
    with (node.home / "config.toml").open("a") as config:
        config.write(f'store.quota_bytes = "{SMALL_QUOTA}"\n')
    node.kill()
    node.start()


def count_alive(node: LocalNode) -> int:
    return sum(member.state == "alive" for member in node.members())


@pytest.fixture(params=[2, 3])
def beside_full_machines(request: pytest.FixtureRequest) -> Iterator[LocalNode]:
    with cluster(request.param, SETTINGS) as (writer, *others):
        for node in others:
            shrink(node)
        wait_until(lambda: count_alive(writer) == request.param, "the machines have rejoined")
        yield writer


def test_write_fails_and_is_stored_once_when_other_machines_are_full(
    subtests: pytest.Subtests, tmp_path: Path, beside_full_machines: LocalNode
) -> None:
    def check(row: Row, writer: Writer) -> None:
        check_warns_or_raises(TooFewCopies, row, writer)
        assert len(writer.node.stat(row.get_name(writer)).holders) == 1

    table = prepare(beside_full_machines, tmp_path)
    check_rows(subtests, check, table)
    _, writer = table["registry"]
    manifest = make_manifest(digest_of(writer.content))
    with pytest.raises(TooFewCopies):  # The client tries again, and skips the layer that exists.
        writer.request("PUT", "/v2/app/manifests/v1", manifest, {"Content-Type": IMAGE})
    writer.request("PUT", "/cache/build-cache/disposable", os.urandom(SIZE))


def test_write_has_two_copies_when_it_returns(subtests: pytest.Subtests, tmp_path: Path) -> None:
    def check(row: Row, writer: Writer) -> None:
        row.write(writer)
        assert other.stat(row.get_name(writer), local=True).local.complete

    with cluster(2, SETTINGS) as (node, other):
        check_rows(subtests, check, prepare(node, tmp_path))


def test_write_succeeds_in_cluster_of_one(subtests: pytest.Subtests, tmp_path: Path) -> None:
    with cluster(1, SETTINGS) as (node,):
        check_rows(subtests, check_stored, prepare(node, tmp_path))


def test_write_succeeds_when_other_machine_of_two_is_off(
    subtests: pytest.Subtests, tmp_path: Path
) -> None:
    def check(row: Row, writer: Writer) -> None:
        if row.is_conditional:
            check_warns_or_raises(QuorumLost, row, writer)
        else:
            check_stored(row, writer)

    with cluster(2, SETTINGS) as (node, other):
        table = prepare(node, tmp_path)
        other.kill()
        wait_until_degraded(node)
        check_rows(subtests, check, table)


def test_write_succeeds_when_machine_for_third_copy_has_just_died() -> None:
    with cluster(3) as (node, _, other):
        other.kill()
        with node.open("x", "wb", copies=3) as file:
            file.write(b"data")
        assert file.result is not None
        assert file.result.copies == 2


def test_write_fails_when_two_of_three_machines_are_off(
    subtests: pytest.Subtests, tmp_path: Path
) -> None:
    with cluster(3, SETTINGS) as (node, *others):
        table = prepare(node, tmp_path)
        # A machine replaces a name without a quorum only if it knows that name.
        for row, writer in table.values():
            if not (row.shows_warnings or row.is_conditional):
                node.import_bytes(b"old", writer.name)
        for other in others:
            other.kill()
        wait_until_degraded(node)
        check_rows(subtests, partial(check_warns_or_raises, QuorumLost), table)
        _, writer = table["fsspec pipe"]
        for change in (writer.files.rm_file, writer.files.rm):
            with pytest.raises(TimedOut):
                change(writer.name)
        with pytest.raises(QuorumLost):
            writer.files.mkdir("folder")
        assert node.read(writer.name) == b"old"
