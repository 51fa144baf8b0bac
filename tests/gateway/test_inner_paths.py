"""Promise 7, one name is one file: every interface finds the same file for `NAME/inner/path`."""

import io
import os
import tarfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.errors import EntryNotFound, IntegrityError, UsageError
from gossipcache.testing import cluster
from tests.directory_kinds import KINDS
from tests.fakes.nesting import allow_nested_names
from tests.gateway.conftest import GatewayClient
from tests.gateway.s3.test_api import xml_texts

pytestmark = pytest.mark.slow

Gateways = tuple[GatewayClient, GatewayClient]
LARGE = os.urandom(3 * 2**20)
MTIME_NS = 1_500_000_000 * 10**9


def write_files(root: Path, files: dict[str, bytes]) -> Path:
    for name, data in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_bytes(data)
    return root


@pytest.fixture(scope="module", params=KINDS)
def is_spread(request: pytest.FixtureRequest) -> bool:
    return request.param == "spread"


@pytest.fixture(scope="module")
def gateways(is_spread: bool) -> Iterator[Gateways]:
    """Yield clients for two gateways, whose nodes let names hide files."""
    with ExitStack() as stack:
        with allow_nested_names():
            one, two = stack.enter_context(cluster(2, {"gateway.listen": "127.0.0.1:0"}))
        yield GatewayClient(one), GatewayClient(two)


@pytest.fixture(scope="module")
def reader(
    gateways: Gateways, is_spread: bool, tmp_path_factory: pytest.TempPathFactory
) -> GatewayClient:
    """Import overlapping names on one node, and return the gateway of the other."""
    node = gateways[0].node
    names = ["plain", "hidden", "deleted", "under/x", "nested/x", "nested/y", "covered", "sub/run"]
    files = {name: f"outer {name}".encode() for name in names}
    outer = write_files(tmp_path_factory.mktemp("outer"), files | {"sub/deep/large": LARGE})
    (outer / "sub/run").chmod(0o755)
    os.utime(outer / "sub/run", ns=(MTIME_NS, MTIME_NS))
    (outer / "empty").mkdir()
    links = {"link": "plain", "sub/up": "../plain", "alias": "sub", "out": "../x", "loop": "loop"}
    for name, target in links.items():
        (outer / name).symlink_to(target)
    node.import_file(outer, "set", times=True, spread=is_spread)
    inner = write_files(tmp_path_factory.mktemp("inner"), {"x": b"inner x"})
    for name in ("set/nested", "set/covered"):
        node.import_file(inner, name)
    node.import_file(inner, "set", "v1")
    for name in ("set/hidden", "set/deleted", "set/under", "x"):
        node.import_bytes(b"own name", name)
    node.import_bytes(b"own name", "set/plain", "v2")
    node.delete("set/deleted")
    return gateways[1]


def read_everywhere(
    gateway: GatewayClient, path: str, output: Path, tag: str = ""
) -> dict[str, bytes | None]:
    """Return what each interface reads for `path`, or None where it finds nothing."""
    node = gateway.node
    files = CacheFileSystem(str(node.home), start=False)

    def open_file() -> bytes:
        with node.open(path, tag=tag) as file:
            return file.read()

    def export() -> bytes:
        node.export(path, output / "file", tag)
        assert node.stat(path, tag).size == (output / "file").stat().st_size
        return (output / "file").read_bytes()

    def export_to_stream() -> bytes:
        with (output / "stream").open("wb") as file:
            node.export(path, f"/dev/fd/{file.fileno()}", tag)
        return (output / "stream").read_bytes()

    readers: dict[str, Callable[[], bytes]] = {
        "read": lambda: node.read(path, tag),
        "open": open_file,
        "get": lambda: node.get(path, tag).read_bytes(),
        "export": export,
        "stream": export_to_stream,
        "fsspec": lambda: files.cat_file(f"{path}?tag={tag}"),
    }
    found: dict[str, bytes | None] = {}
    for interface, read in readers.items():
        try:
            found[interface] = read()
        except EntryNotFound, FileNotFoundError:
            found[interface] = None
    assert node.exists(path, tag) == (found["read"] is not None)
    for frontend in () if tag else ("cache", "s3"):
        response = gateway("GET", f"/{frontend}/{path}")
        assert gateway("HEAD", f"/{frontend}/{path}").status == response.status
        assert response.status in (200, 400, 404)
        found[frontend] = response.body if response.status == 200 else None
    return found


@pytest.mark.parametrize(
    ("path", "tag", "expected"),
    [
        ("set/plain", "", b"outer plain"),
        pytest.param("set/sub/deep/large", "", LARGE, id="large"),
        ("set/missing", "", None),
        ("set/plain/x", "", None),
        # A name wins, for as long as it exists. It hides nothing below it, unless a directory.
        ("set/hidden", "", b"own name"),
        ("set/deleted", "", b"outer deleted"),
        ("set/under/x", "", b"outer under/x"),
        # Only the longest directory is searched.
        ("set/nested/x", "", b"inner x"),
        ("set/nested/y", "", None),
        # Each tag is a namespace.
        ("set/x", "v1", b"inner x"),
        ("set/x", "", None),
        ("set/plain", "v1", None),
        ("set/hidden", "v1", None),
        # Paths are not normalized, or they could get around the name that hides a file.
        ("set/sub/../hidden", "", None),
        ("set/./hidden", "", None),
        ("set//hidden", "", None),
        ("set/../x", "", None),
        # Symlinks are followed within the directory.
        ("set/link", "", b"outer plain"),
        ("set/alias/up", "", b"outer plain"),
        ("set/out", "", None),
        ("set/loop", "", None),
    ],
)
def test_one_name_is_one_file(
    reader: GatewayClient, tmp_path: Path, path: str, tag: str, expected: bytes | None
) -> None:
    found = read_everywhere(reader, path, tmp_path, tag)
    assert found == dict.fromkeys(found, expected)


def test_directory_name_hides_file_of_shorter_directory(reader: GatewayClient) -> None:
    files = CacheFileSystem(str(reader.node.home), start=False)
    assert reader.node.stat("set/covered").kind == "tree"
    assert "set/covered/x" in files.find("set")
    assert reader("GET", "/s3/set/covered").status == 404
    keys = xml_texts(reader("GET", "/s3/set"), "Key")
    linked = [f"{top}/{path}" for top in ("alias", "sub") for path in ("deep/large", "run", "up")]
    others = ["covered/x", "deleted", "hidden", "link", "nested/x", "plain", "under", "under/x"]
    assert keys == sorted(linked + others)


def test_constraints_do_not_change_what_path_means(reader: GatewayClient, tmp_path: Path) -> None:
    node = reader.node
    node.export("set", tmp_path / "whole")
    node.read("set/hidden")
    node.delete("set/hidden", local=True)
    digest = node.stat("set").digest
    assert node.stat("set/plain").digest == digest
    node.export("set/plain", tmp_path / "plain", digest=digest, local=True)
    assert (tmp_path / "plain").read_bytes() == b"outer plain"
    with pytest.raises(EntryNotFound):
        node.export("set/hidden", tmp_path / "hidden", digest=digest)
    with pytest.raises(EntryNotFound):
        node.export("set/hidden", tmp_path / "hidden", local=True)
    assert node.read("set", path="hidden") == b"outer hidden"


def test_export_of_inner_file_keeps_attributes(reader: GatewayClient, tmp_path: Path) -> None:
    assert reader.node.export("set/sub/run", f"{tmp_path}/").added == 1
    assert os.access(tmp_path / "run", os.X_OK)
    assert (tmp_path / "run").stat().st_mtime_ns == MTIME_NS
    again = reader.node.export("set/sub/run", f"{tmp_path}/")
    assert (again.added, again.updated) == (0, 0)
    assert os.listdir(tmp_path) == ["run"]
    with pytest.raises(UsageError):
        reader.node.export("set/sub/run", tmp_path / "other", include="*")


@pytest.mark.parametrize("name", ["set/sub", "set/alias"])
def test_subdirectory_reads_like_directory(
    reader: GatewayClient, tmp_path: Path, name: str
) -> None:
    node, output = reader.node, tmp_path / "output"
    write_files(output, {"extra": b""})
    node.export(name, output, delete=True, force=True)
    assert sorted(os.listdir(output)) == ["deep", "run", "up"]
    assert (output / "deep/large").read_bytes() == LARGE
    assert os.readlink(output / "up") == "../plain"
    node.export(name, tmp_path / "some", include="/run")
    assert os.listdir(tmp_path / "some") == ["run"]
    assert [file.path for file in node.files(name)] == ["deep/large", "run", "up"]
    with tarfile.open(fileobj=io.BytesIO(node.read(name))) as archive:
        # The source is private, so its directories need members of their own to stay closed.
        assert archive.getnames() == ["deep", "deep/large", "run", "up"]
        assert archive.getmember("deep").mode == 0o700
        member = archive.extractfile("deep/large")
        assert member is not None
        assert member.read() == LARGE


def test_export_creates_empty_subdirectory(reader: GatewayClient, tmp_path: Path) -> None:
    reader.node.export("set/empty", f"{tmp_path}/")
    assert os.listdir(tmp_path / "empty") == []


def test_open_file_keeps_content_when_name_hides_it(gateways: Gateways, tmp_path: Path) -> None:
    one, two = (gateway.node for gateway in gateways)
    one.import_file(write_files(tmp_path, {"a": LARGE}), "growing")
    with two.open("growing/a", whole=False) as file:
        one.import_bytes(b"own name", "growing/a")
        assert file.read() == LARGE
    assert two.read("growing/a") == b"own name"


def test_name_cannot_hide_file_when_directory_is_named_by_digest(
    gateways: Gateways, tmp_path: Path
) -> None:
    one, two = (gateway.node for gateway in gateways)
    imported = one.import_file(write_files(tmp_path, {"a": b"genuine"}), by_digest=True)
    path = f"{imported.name}/a"
    with pytest.raises(IntegrityError):
        two.import_bytes(b"forged", path)
    two.import_bytes(b"forged", "forged")
    with pytest.raises(IntegrityError):
        two.copy("forged", path)
    assert gateways[1]("PUT", f"/cache/{path}", b"forged").status >= 400
    assert one.read(path) == two.read(path) == b"genuine"


def test_listing_ends_when_symlinks_form_loops(gateways: Gateways, tmp_path: Path) -> None:
    write_files(tmp_path, {"a/1": b"", "b/2": b""})
    for name, target in {"a/self": ".", "a/to": "../b", "b/to": "../a", "top": "."}.items():
        (tmp_path / name).symlink_to(target)
    gateways[0].node.import_file(tmp_path, "loops")
    assert xml_texts(gateways[1]("GET", "/s3/loops"), "Key") == ["a/1", "a/to/2", "b/2", "b/to/1"]
