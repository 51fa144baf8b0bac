"""No copy is open to anyone who cannot read its source, through any interface.

The tables have a row for each way in, for each way out, and for each later write to a name.
"""

import io
import os
import subprocess
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from bench.netns import GOSSIPCACHE_COMMAND
from gossipcache import Cache, send
from gossipcache.client.fsspec.filesystem import CacheFileSystem
from gossipcache.system.acls import DEFAULT_ACL
from gossipcache.testing import cluster
from tests.acls import list_readers, set_acl
from tests.gateway.conftest import GatewayClient
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

EVERYONE = {"group", "guest", "others"}
TEAM_DEFAULT = "u=7 u:guest=5 g=5 m=5 o=5"
SOURCES = {
    "open": ("u=6 g=4 o=4", EVERYONE),
    "private": ("u=6 g=0 o=0", set()),
    "group": ("u=6 g=4 o=0", {"group"}),
    "shared": ("u=6 u:guest=4 g=0 m=4 o=0", set()),
    "all-but-user": ("u=6 u:guest=0 g=4 m=4 o=4", set()),
    "all-but-group": ("u=6 g=4 g:guest=0 m=4 o=4", set()),
    "open-and-shared": ("u=6 u:guest=6 g=4 m=6 o=4", EVERYONE),
}
"""By the name of a source, its ACL and who can read a copy of it."""


@dataclass(frozen=True)
class Site:
    """A node, and the directory `data`. For each source, it has a file and a directory with one."""

    cache: Cache
    gateway: GatewayClient
    files: CacheFileSystem
    root: Path

    @property
    def data(self) -> Path:
        return self.root / "data"

    def make_directory(self, default_acl: str = "") -> Path:
        directory = Path(tempfile.mkdtemp(dir=self.root))
        directory.chmod(0o755)
        if default_acl:
            set_acl(directory, default_acl, DEFAULT_ACL)
        return directory

    def run(self, *arguments: str, **options: Any) -> None:
        command = [*GOSSIPCACHE_COMMAND, "--home", str(self.gateway.node.home), "-q", *arguments]
        subprocess.run(command, check=True, timeout=120, **options)

    def request(self, *arguments: Any) -> bytes:
        response = self.gateway(*arguments)
        assert response.status < 300
        return response.body

    def send(self, source: str, output: Path) -> None:
        send(source, f"host:{output}", rsh=str(self.root / "rsh"), install=False)

    def list_readers(self, name: str) -> set[str]:
        output = self.make_directory()
        self.cache.export(name, output / "copy")
        return list_readers(output / "copy", output)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    root = tmp_path_factory.mktemp("closed")
    for name, (acl, _) in SOURCES.items():
        directory = root / "data" / f"{name}.d"
        (directory / "inner").mkdir(parents=True)
        (directory / "inner/file").write_text(name)
        set_acl(directory, acl.replace("=6", "=7").replace("=4", "=5"))
        (root / "data" / name).write_text(name)
        set_acl(root / "data" / name, acl)
    # This stands in for ssh, and runs the command on this machine.
    (root / "rsh").write_text(f'#!/bin/sh\nfor last; do :; done\nHOME={root} exec sh -c "$last"\n')
    (root / "rsh").chmod(0o755)
    with cluster(1, {"gateway.listen": "127.0.0.1:0"}) as (node,):
        node.import_file(root / "data")
        node.import_file(root / "data", "shards", spread=True)
        files = CacheFileSystem(home=str(node.home), skip_instance_cache=True)
        files.put(str(root / "data"), "folder", recursive=True)
        yield Site(node, GatewayClient(node), files, root)


# The ways in for a file


def import_stdin(site: Site, path: Path, name: str, argument: str = "-") -> None:
    with path.open("rb") as file:
        site.run("import", "-i", name, argument, stdin=file)


def import_file_object(site: Site, path: Path, name: str) -> None:
    with path.open("rb") as file:
        site.cache.import_bytes(file, name)


def import_open_entry(site: Site, path: Path, name: str) -> None:
    site.cache.import_file(path, f"{name}.source")
    with site.cache.open(f"{name}.source") as file:
        site.cache.import_bytes(file, name)


def import_descriptor(site: Site, path: Path, name: str) -> None:
    with path.open("rb") as file:
        site.cache.import_file(f"/dev/fd/{file.fileno()}", name)


FILE_IMPORTS: dict[str, Callable[[Site, Path, str], object]] = {
    "import": lambda site, path, name: site.cache.import_file(path, name),
    "import --link": lambda site, path, name: site.cache.import_file(path, name, link=True),
    "import_files": lambda site, path, name: site.cache.import_files([(path, name)]),
    "stdin": import_stdin,
    "descriptor": import_descriptor,
    "file object": import_file_object,
    "open entry": import_open_entry,
    "once": lambda site, path, name: site.cache.get_or_create(name, partial(os.symlink, path)),
    "fsspec put": lambda site, path, name: site.files.put(str(path), name),
    "fsspec create": lambda site, path, name: site.files.put_file(str(path), name, mode="create"),
}


def test_imported_file_is_closed_like_its_source(site: Site, subtests: pytest.Subtests) -> None:
    def check(row: str) -> None:
        for name, (_, readers) in SOURCES.items():
            FILE_IMPORTS[row](site, site.data / name, f"in/{row}/{name}")
            assert site.list_readers(f"in/{row}/{name}") == readers, name

    check_cells(subtests, {row: partial(check, row) for row in FILE_IMPORTS})


def test_stream_without_mode_of_its_own_is_open(site: Site) -> None:
    site.run("import", "-i", "pipe", "-", input=b"text")
    with tempfile.TemporaryFile() as file:  # As a shell passes a long here-document.
        site.run("import", "-i", "here-document", "-", stdin=file)
        site.cache.import_bytes(file, "temporary")
    site.cache.import_bytes(io.BytesIO(b"text"), "buffer")

    for name in ("pipe", "here-document", "temporary", "buffer"):
        assert site.list_readers(name) == EVERYONE, name


# The ways out, and the ways in for a directory


def unpack(archive: bytes, output: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(output, filter="fully_trusted")


def stream(site: Site, name: str, **options: Any) -> bytes:
    with tempfile.TemporaryFile() as file:
        site.cache.export(name, f"/dev/fd/{file.fileno()}", **options)
        file.seek(0)
        return file.read()


def stream_each_directory(read: Callable[[Site, str], bytes], site: Site, output: Path) -> None:
    site.cache.export("data", output, exclude="*.d")
    for name in SOURCES:
        unpack(read(site, f"{name}.d"), output / f"{name}.d")


def stream_import(site: Site, name: str, **options: Any) -> bytes:
    site.cache.import_file(site.data / name, name)
    return stream(site, name, **options)


def update(site: Site, output: Path) -> None:
    """Export over a copy from the time when everything was open."""
    for path in site.data.rglob("*/file"):
        (output / path.relative_to(site.data)).parent.mkdir(parents=True)
        (output / path.relative_to(site.data)).write_text("old")
    for name in SOURCES:
        (output / name).write_text(name)
    site.cache.export("data", output, overwrite=True)


def put_and_get(site: Site, output: Path) -> None:
    site.files.put(str(site.data), output.parent.name, recursive=True)
    site.files.get(output.parent.name, str(output), recursive=True)


COPIES: dict[str, Callable[[Site, Path], object]] = {
    "export": lambda site, output: site.cache.export("data", output),
    "update": update,
    "folder": lambda site, output: site.cache.export("folder/", output),
    "spread": lambda site, output: site.cache.export("shards", output),
    "fsspec get": lambda site, output: site.files.get("data", str(output), recursive=True),
    "fsspec put": put_and_get,
    "send": lambda site, output: site.send(str(site.data), output.parent),
    "send from a host": lambda site, output: site.send(f"source:{site.data}", output.parent),
}
ARCHIVES: dict[str, Callable[[Site, str], bytes]] = {
    "directory": stream_import,
    "selection": partial(stream_import, include="file"),
    "subdirectory": lambda site, name: stream(site, f"data/{name}"),
    "console": lambda site, name: site.request(
        "POST", "/ui/save", f"name=data&path={name}".encode()
    ),
}


def check_copy(site: Site, copy: Callable[[Site, Path], object], default_acl: str = "") -> None:
    root = site.make_directory(default_acl)
    copy(site, root / "data")
    for name, (_, readers) in SOURCES.items():
        # The group bits of a copy would also admit those whom a default ACL names.
        expected = set() if default_acl and readers != EVERYONE else readers
        for path in (name, f"{name}.d/inner", f"{name}.d/inner/file"):
            assert list_readers(root / "data" / path, root) == expected, path


@pytest.mark.parametrize("default_acl", ["", TEAM_DEFAULT])
def test_copy_is_closed_like_its_source(
    site: Site, subtests: pytest.Subtests, default_acl: str
) -> None:
    cells = {row: partial(check_copy, site, copy, default_acl) for row, copy in COPIES.items()}
    check_cells(subtests, cells)


def test_unpacked_archive_is_closed_like_its_source(site: Site, subtests: pytest.Subtests) -> None:
    cells = {
        row: partial(check_copy, site, partial(stream_each_directory, read))
        for row, read in ARCHIVES.items()
    }
    check_cells(subtests, cells)


@pytest.mark.parametrize("mode", [0o700, 0o750, 0o711, 0o710, 0o755])
def test_folder_is_exported_with_mode_of_its_source(site: Site, mode: int) -> None:
    source, output = site.make_directory(), site.make_directory()
    (source / "file").write_text("file")
    source.chmod(mode)
    site.cache.import_file(source, f"spread/{mode}", spread=True)
    site.files.put(str(source), f"put/{mode}", recursive=True, mode="create")

    site.cache.export(f"spread/{mode}/", output / "exported")
    site.cache.export(f"put/{mode}/", output / "folder")
    site.files.get(f"put/{mode}", str(output / "got"), recursive=True)

    assert [path.stat().st_mode & 0o777 for path in output.iterdir()] == [mode] * 3


def test_checkout_is_closed_like_its_source(site: Site) -> None:
    for checkout in map(site.cache.get, ("data", "folder/", "shards")):
        for name, (_, readers) in SOURCES.items():
            for path in (name, f"{name}.d/inner", f"{name}.d/inner/file"):
                assert list_readers(checkout / path, checkout) == readers, path


@pytest.mark.parametrize("default_acl", ["", TEAM_DEFAULT])
@pytest.mark.parametrize("name", SOURCES)
def test_update_does_not_open_output_that_its_owner_has_closed(
    site: Site, name: str, default_acl: str
) -> None:
    output = site.make_directory(default_acl) / "output"
    output.write_text("old")
    set_acl(output, SOURCES[name][0])
    before = list_readers(output, output.parent)

    site.cache.export("data/open", output, overwrite=True)

    assert output.read_text() == "open"
    assert list_readers(output, output.parent) <= before
    assert ("others" in list_readers(output, output.parent)) == (SOURCES[name][1] == EVERYONE)


def test_update_keeps_access_that_default_acl_grants(site: Site) -> None:
    output = site.make_directory("u=7 u:guest=5 g=0 m=5 o=0") / "output"
    output.write_text("old")

    site.cache.export("data/open", output, overwrite=True)

    assert list_readers(output, output.parent) == {"guest"}


# Later writes


def write(open_file: Callable[[str, Any], Any], name: str, mode: str = "wb") -> None:
    with open_file(name, mode) as file:
        file.write(b"new")


def move_over(site: Site, name: str) -> None:
    site.cache.import_bytes(b"new", f"{name}.tmp")
    site.cache.move(f"{name}.tmp", name, replace=True)


LATER_WRITES: dict[str, Callable[[Site, str], object]] = {
    "same content": lambda site, name: site.cache.import_bytes(b"private", name),
    "same content, replaced": lambda site, name: site.cache.import_bytes(
        b"private", name, replace=True
    ),
    "import_bytes": lambda site, name: site.cache.import_bytes(b"new", name, replace=True),
    "pipe": lambda site, name: site.run("import", "--replace", "-i", name, "-", input=b"new"),
    "Cache.open": lambda site, name: write(site.cache.open, name),
    "fsspec write": lambda site, name: write(site.files.open, name),
    "fsspec append": lambda site, name: write(site.files.open, name, "ab"),
    "fsspec put": lambda site, name: site.files.put_file(str(site.data / "open"), name),
    "fsspec cp": lambda site, name: site.files.cp_file("data/open", name),
    "cp": lambda site, name: site.cache.copy("folder/open", name, replace=True),
    "mv": move_over,
    "rollback": lambda site, name: site.cache.rollback(name),
    "WebDAV PUT": lambda site, name: site.request("PUT", f"/cache/{name}", b"new"),
    "WebDAV COPY": lambda site, name: site.request(
        "COPY", "/cache/data/open", None, {"Destination": f"/cache/{name}"}
    ),
    "S3 PUT": lambda site, name: site.request("PUT", f"/s3/{name}", b"new"),
    "S3 copy": lambda site, name: site.request(
        "PUT", f"/s3/{name}", None, {"x-amz-copy-source": "folder/open"}
    ),
}


def test_later_write_opens_no_entry(site: Site, subtests: pytest.Subtests) -> None:
    def check(name: str, later_write: Callable[[Site, str], object]) -> None:
        site.cache.import_file(site.data / "open", name)
        site.cache.import_file(site.data / "private", name, replace=True)
        later_write(site, name)
        assert site.list_readers(name) == set()

    cells = {
        row: partial(check, f"later/{number}", later_write)
        for number, (row, later_write) in enumerate(LATER_WRITES.items())
    }
    check_cells(subtests, cells)


def test_import_of_open_file_opens_entry_when_it_replaces(site: Site) -> None:
    site.cache.import_file(site.data / "private", "reopened")
    site.cache.import_file(site.data / "open", "reopened", replace=True)
    assert site.list_readers("reopened") == EVERYONE


def test_copy_out_of_directory_is_closed_like_its_source(site: Site) -> None:
    for name, (_, readers) in SOURCES.items():
        site.files.cp_file(f"data/{name}.d/inner/file", f"copied/{name}")
        assert site.list_readers(f"copied/{name}") == readers, name
