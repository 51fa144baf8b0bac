"""What a user types is understood, or refused. It is never taken for something else.

There is a table for each kind of input, with a row for each interface that accepts it.
"""

import io
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import trio

from gossipcache import AsyncCache, Cache, send
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.client.transport.api import ControlClient
from gossipcache.daemon.token_file import parse_token_file
from gossipcache.errors import PartialFailure, UsageError
from gossipcache.home.directory import Home
from gossipcache.requests import CopyRequest, InviteRequest, TaskQuery
from gossipcache.testing import cluster
from tests.embedded import EmbeddedDaemon, found_cluster
from tests.fakes.hosts import FakeHosts
from tests.gateway.conftest import WRITE_TOKEN, GatewayClient, GatewayResponse, write_token_file
from tests.gateway.s3.test_api import xml_texts
from tests.gateway.test_inner_paths import write_files
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

AUTHORIZATION = {"Authorization": f"Bearer {WRITE_TOKEN}"}


@pytest.fixture(scope="module")
def gateway(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GatewayClient]:
    """Yield a gateway with tokens, which accepts any host name."""
    tokens = tmp_path_factory.mktemp("inputs") / "tokens"
    write_token_file(tokens)
    with cluster(1, {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tokens)}) as (node,):
        yield GatewayClient(node)


def run_command(home: Path, *arguments: str | Path) -> None:
    command = [sys.executable, "-m", "gossipcache", "--home", home, *arguments]
    done = subprocess.run(command, input=b"note", capture_output=True, timeout=90, check=False)
    if done.returncode == UsageError.exit_code:
        raise UsageError(done.stderr.decode())
    assert done.returncode == 0, done.stderr


def request(
    gateway: GatewayClient, method: str, url: str, body: bytes = b"", **headers: str
) -> GatewayResponse:
    response = gateway(method, url, body, AUTHORIZATION | headers)
    if response.status in (400, 405):
        raise UsageError(response.body.decode())
    assert response.status < 300, response
    return response


# Patterns. `tests/model/test_path_filter.py` has the other spellings.

Transfer = Callable[[Cache, Path, Path, Path], None]
"""Copies a directory, which is also the entry "project", to an output, with a file of patterns."""


def import_with_command(cache: Cache, source: Path, output: Path, rules: Path) -> None:
    name = output.name
    run_command(cache.home, "import", source, "-i", name, "--exclude-from", rules)
    cache.export(name, output)


def import_with_library(
    cache: Cache, source: Path, output: Path, rules: Path, *, spread: bool = False
) -> None:
    cache.import_file(source, output.name, exclude_from=rules, spread=spread)
    cache.export(f"{output.name}/", output)


def import_with_option(cache: Cache, source: Path, output: Path, rules: Path) -> None:
    cache.import_file(source, output.name, exclude=rules.read_text().splitlines())
    cache.export(output.name, output)


def export_with_command(cache: Cache, _source: Path, output: Path, rules: Path) -> None:
    run_command(cache.home, "export", "project", output, "--exclude-from", rules)


def export_with_library(cache: Cache, _source: Path, output: Path, rules: Path) -> None:
    cache.export("project", output, exclude_from=rules)


def export_with_async_library(cache: Cache, _source: Path, output: Path, rules: Path) -> None:
    export = AsyncCache(cache.home, start=False).export
    trio.run(partial(export, "project", output, exclude_from=rules))


def send_with_library(_cache: Cache, source: Path, output: Path, rules: Path) -> None:
    rsh = FakeHosts(Path(tempfile.mkdtemp(dir=output.parent))).rsh
    send(source, f"a:{output.parent}", as_name=output.name, exclude_from=rules, rsh=rsh)


TRANSFERS: dict[str, Transfer] = {
    "import": import_with_command,
    "import_file": import_with_library,
    "import_file with spread": partial(import_with_library, spread=True),
    "import_file with exclude": import_with_option,
    "export": export_with_command,
    "Cache.export": export_with_library,
    "AsyncCache.export": export_with_async_library,
    "send": send_with_library,
}


def test_pattern_is_understood_or_refused(
    subtests: pytest.Subtests,
    gateway: GatewayClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    source = write_files(
        tmp_path / "project", dict.fromkeys((".env", "key", "train.py", "project/lib.py"), b"x")
    )
    gateway.node.import_file(source)
    typed, foreign = tmp_path / "typed", tmp_path / "foreign"
    # The last three lines match nothing. They are no lists, and no paths from outside.
    typed.write_text("./.env\n  key\t\ntrain.py or not\n.\\#*\nproject/**/*.c\n")
    foreign.write_text("key\n- .env\n")

    def check(name: str, output: Path) -> None:
        transfer = TRANSFERS[name]
        with pytest.raises(UsageError):
            transfer(gateway.node, source, output, foreign)
        assert not gateway.node.list(output.name)
        transfer(gateway.node, source, output, typed)
        assert sorted(os.listdir(output)) == ["project", "train.py"]

    cells = {
        name: partial(check, name, tmp_path / f"output-{number}")
        for number, name in enumerate(TRANSFERS)
    }
    check_cells(subtests, cells)


@pytest.mark.parametrize("command", ["export", "send"])
def test_nothing_is_deleted_when_pattern_starts_outside_output(
    gateway: GatewayClient, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    source = write_files(tmp_path / "model", {"weights": b"x"})
    output = write_files(tmp_path / "served/model", {"weights": b"x", "notes": b"mine"})
    gateway.node.import_file(source)
    rsh = FakeHosts(tmp_path / "hosts").rsh
    update: Callable[..., object] = partial(gateway.node.export, "model", output)
    if command == "send":
        update = partial(send, source, f"a:{output.parent}", rsh=rsh)
    (tmp_path / "link").symlink_to(output)
    for pattern in ("served/model/notes", f"{tmp_path}/link/notes"):
        with pytest.raises(UsageError):
            update(delete=True, exclude=pattern)
    assert (output / "notes").exists()


def test_export_of_folder_refuses_pattern_with_its_name(
    gateway: GatewayClient, tmp_path: Path
) -> None:
    gateway.node.import_bytes(b"secret", "site/.env")
    with pytest.raises(UsageError):
        gateway.node.export("site/", tmp_path / "output", exclude="site/.env")
    assert not (tmp_path / "output").exists()


# Prefixes

MISTAKEN_PREFIXES = (
    "/builds/", "./builds/", "~/builds/", "builds//", "builds/../a/", "builds\\a", "builds/*",
    "builds/**", "builds/.*", "builds-?/", "builds/[0-9]", "^builds/", "s3://builds/",
    "gossipcache://builds/", "http://localhost/cache/builds/", "builds/,logs/", "{builds,logs}/",
    "$TEAM/", "builds%2F", " builds/", "builds/ ", "'builds/",
)  # fmt: skip
LITERAL_PREFIXES = ("builds/", "builds", "run-7/step-", ".hidden/", "oci/a.b_5000/", "my models/é")


def test_prefix_is_literal_or_refused(subtests: pytest.Subtests, tmp_path: Path) -> None:
    home = Home(tmp_path / "home")
    found_cluster(home)

    def check(grant: Callable[[str], object]) -> None:
        for prefix in MISTAKEN_PREFIXES:
            with pytest.raises(UsageError):
                grant(prefix)
        for prefix in LITERAL_PREFIXES:
            grant(prefix)

    def read_token(prefix: str) -> None:
        (token,) = parse_token_file(f'write {WRITE_TOKEN} prefix="{prefix}"', "tokens")
        assert token.prefix == prefix

    def invite(prefix: str) -> None:
        ControlClient(home).send(InviteRequest("peer", 60.0, write=(prefix,)))

    with EmbeddedDaemon(home):
        rows = {"token": partial(check, read_token), "invite": partial(check, invite)}
        check_cells(subtests, rows)


# Host names


@pytest.mark.parametrize(
    "host",
    [
        "unknown.localhost:7811",
        "Production.LOCALHOST.",
        "my.bucket.s3.localhost",
        "unknown.127.0.0.1:7811",
        "unknown.node-1",
        "production.cache.example",
        "dotted.name.cache.example:443",
    ],
)
def test_s3_refuses_bucket_in_host(gateway: GatewayClient, host: str) -> None:
    request(gateway, "PUT", "/s3/production")
    gateway.node.import_bytes(b"", "dotted.name/file")
    for method, url in (
        ("PUT", "/s3/run/model"),
        ("PUT", "/s3/model"),
        ("PUT", "/s3/"),
        ("GET", "/s3/run/model"),
        ("DELETE", "/s3/run/model"),
        ("POST", "/s3/run/model?uploads"),
        ("GET", "/s3/?prefix=run/"),
    ):
        response = gateway(method, url, b"x" * (method == "PUT"), AUTHORIZATION | {"Host": host})
        assert xml_texts(response, "Code") == ["InvalidRequest"], (method, url)
    assert not gateway.node.list("run/")


def test_s3_refuses_bucket_before_name_of_machine(gateway: GatewayClient) -> None:
    for bucket in ("staging", "logs"):
        request(gateway, "PUT", f"/s3/{bucket}", Host="node-1")
    for name in (socket.gethostname(), "node-1"):
        with pytest.raises(UsageError):
            request(gateway, "PUT", "/s3/logs/key", b"x", Host=f"staging.{name}")
    assert not gateway.node.list("logs/")


@pytest.mark.parametrize("host", ["localhost", "s3.localhost", "[::1]:7811", "proxied.example"])
def test_s3_serves_bucket_in_path_under_any_host(gateway: GatewayClient, host: str) -> None:
    for bucket in ("proxied", "other"):
        request(gateway, "PUT", f"/s3/{bucket}", Host=host)
        request(gateway, "PUT", f"/s3/{bucket}/key", host.encode(), Host=host)
        assert gateway.node.read(f"{bucket}/key") == host.encode()
    assert "other" in xml_texts(request(gateway, "GET", "/s3/", Host=host), "Name")


# Names that end with a slash

Write = Callable[[GatewayClient, Path, str], object]
"""Writes a file, which is also the entry "source/note", to a name."""


def write_file_object(gateway: GatewayClient, _path: Path, name: str) -> None:
    with gateway.node.open(name, "wb") as file:
        file.write(b"note")


def open_file_system(gateway: GatewayClient) -> CacheFileSystem:
    return CacheFileSystem(str(gateway.node.home), start=False, skip_instance_cache=True)


def copy_with_control_api(gateway: GatewayClient, _path: Path, name: str) -> None:
    ControlClient(Home(gateway.node.home)).send(CopyRequest(TaskQuery("source/note"), name))


def move_with_library(gateway: GatewayClient, _path: Path, name: str) -> None:
    gateway.node.import_bytes(b"note", "moved/note")
    gateway.node.move("moved/note", name)


def upload_parts(gateway: GatewayClient, _path: Path, name: str) -> None:
    (upload_id,) = xml_texts(request(gateway, "POST", f"/s3/{name}?uploads"), "UploadId")
    url = f"/s3/{name}?uploadId={upload_id}"
    etag = request(gateway, "PUT", f"{url}&partNumber=1", b"note").headers["etag"]
    part = f"<Part><PartNumber>1</PartNumber><ETag>{etag}</ETag></Part>"
    request(
        gateway, "POST", url, f"<CompleteMultipartUpload>{part}</CompleteMultipartUpload>".encode()
    )


WRITES_INTO_FOLDER: dict[str, Write] = {
    "import": lambda at, path, name: run_command(at.node.home, "import", "-i", name, path),
    "cp": lambda at, _, name: run_command(at.node.home, "cp", "source/note", name),
    "import_file": lambda at, path, name: at.node.import_file(path, name),
    "import_files": lambda at, path, name: at.node.import_files([(path, name)]),
    "Cache.move": move_with_library,
    "fsspec put": lambda at, path, name: open_file_system(at).put(str(path), name),
    "fsspec copy": lambda at, _, name: open_file_system(at).copy("source/note", name),
}
REFUSED_WRITES: dict[str, Write] = {
    "import of stdin": lambda at, _, name: run_command(at.node.home, "import", "-i", name, "-"),
    "directory": lambda at, path, name: at.node.import_file(path.parent, name),
    "directory in a batch": lambda at, path, name: at.node.import_files([(path.parent, name)]),
    "import_bytes": lambda at, _, name: at.node.import_bytes(b"note", name),
    "stream": lambda at, _, name: at.node.import_bytes(io.BytesIO(b"note"), name),
    "file object": write_file_object,
    "get_or_create": lambda at, path, name: at.node.get_or_create(name, path.copy),
    "control API": copy_with_control_api,
    "fsspec pipe": lambda at, _, name: open_file_system(at).pipe(name, b"note"),
    "fsspec pipe_file": lambda at, _, name: open_file_system(at).pipe_file(name, b"note"),
    "fsspec put_file": lambda at, path, name: open_file_system(at).put_file(str(path), name),
    "fsspec cp_file": lambda at, _, name: open_file_system(at).cp_file("source/note", name),
    "HTTP": lambda at, _, name: request(at, "PUT", f"/cache/{name}", b"note"),
    "WebDAV": lambda at, _, name: request(
        at, "COPY", "/cache/source/note", Destination=f"/cache/{name}"
    ),
    "S3": lambda at, _, name: request(at, "PUT", f"/s3/{name}", b"note"),
    "S3 copy": lambda at, _, name: request(
        at, "PUT", f"/s3/{name}", **{"x-amz-copy-source": "source/note"}
    ),
    "S3 multipart": upload_parts,
    "console": lambda at, _, name: request(
        at,
        "POST",
        f"/ui/api/entries?name={name}",
        b"note",
        **{"Content-Type": "application/octet-stream", "Accept": "application/json"},
    ),
}


def test_write_to_name_with_slash_never_hides_folder(
    subtests: pytest.Subtests, gateway: GatewayClient, tmp_path: Path
) -> None:
    cache, path = gateway.node, write_files(tmp_path / "source", {"note": b"note"}) / "note"
    cache.import_file(path, "source/note")

    def check(row: str, folder: str) -> None:
        cache.import_bytes(b"weights", f"{folder}/shard")
        expected = [f"{folder}/shard"]
        if row in WRITES_INTO_FOLDER:
            WRITES_INTO_FOLDER[row](gateway, path, f"{folder}/")
            expected.insert(0, f"{folder}/note")
        else:
            with pytest.raises((UsageError, PartialFailure)):
                REFUSED_WRITES[row](gateway, path, f"{folder}/")
        assert [entry.name for entry in cache.list(folder)] == expected

    rows = enumerate(WRITES_INTO_FOLDER | REFUSED_WRITES)
    check_cells(subtests, {row: partial(check, row, f"runs/{n}/best") for n, row in rows})


def list_paths(root: Path) -> list[str]:
    assert root.is_dir()
    return sorted(str(path.relative_to(root)) + "/" * path.is_dir() for path in root.rglob("*"))


@pytest.mark.parametrize(
    ("markers", "expected"),
    [([""], ["weights"]), ([""], []), (["", "a/"], ["a/"]), (["a/"], ["a/"])],
)
def test_marker_is_never_taken_for_file(
    subtests: pytest.Subtests,
    gateway: GatewayClient,
    tmp_path: Path,
    markers: list[str],
    expected: list[str],
) -> None:
    cache, name = gateway.node, f"marked/{tmp_path.name}"
    for marker in markers:
        request(gateway, "MKCOL", f"/cache/{name}/{marker}")
    if "weights" in expected:
        cache.import_file(write_files(tmp_path / "model", {"weights": b"x"}), name)

    def export(source: str) -> Path:
        output = Path(tempfile.mkdtemp(dir=tmp_path), "output")
        run_command(cache.home, "export", f"{source}/", output)
        return output

    def rename(verb: str) -> Path:
        run_command(cache.home, verb, "--replace", f"{name}/", f"{name}-{verb}")
        return export(f"{name}-{verb}")

    def check(fetch: Callable[[], Path]) -> None:
        assert list_paths(fetch()) == expected

    assert cache.stat(f"{name}/").kind != "file"
    assert cache.push(f"{name}/", to="all").copies
    rows: dict[str, Callable[[], Path]] = {
        "export": partial(export, name),
        "Cache.get": partial(cache.get, f"{name}/"),
        "cp": partial(rename, "cp"),
    }
    check_cells(subtests, {row: partial(check, fetch) for row, fetch in rows.items()})
    check(partial(rename, "mv"))  # The cells run at the same time, and need the source.
