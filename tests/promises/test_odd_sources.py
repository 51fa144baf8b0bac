"""A source that `cp` can read can be shared, and what its copies will lack is said.

Each row is a way to share a directory. The columns are what FUSE file systems and git-annex do.
"""

import dataclasses
import errno
import os
import stat
import tempfile
from functools import partial
from itertools import count
from pathlib import Path

import pytest

from gossipcache import send
from gossipcache.client.commands.import_ import source_modes
from gossipcache.errors import SourceChanged
from gossipcache.files import scan
from gossipcache.model.warnings import UNKNOWN_ACL_WARNING
from gossipcache.system import disk
from gossipcache.testing import cluster
from tests.fakes.hosts import FakeHosts
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow

FILES = {"small": b"small", "sub/large": os.urandom(2**21), ".git/annex/key": b"scan"}


def share_with_import(node, source, output, **options):
    result = node.import_file(source, f"{source.parent.name}/{output.name}", **options)
    node.export(result.name, output)
    return result.warnings


def share_with_send(_node, source, output, **options):
    rsh = FakeHosts(Path(tempfile.mkdtemp(dir=output.parent))).rsh
    warnings = []
    options |= {"rsh": rsh, "warn": warnings.append}
    send(source, f"a:{output.parent}", as_name=output.name, **options)
    return tuple(warnings)


ROWS = {
    "import": share_with_import,
    "spread": partial(share_with_import, spread=True),
    "send": share_with_send,
}


@pytest.fixture(scope="module")
def node():
    with cluster(1) as (node,):
        yield node


@pytest.fixture
def source(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    for path, data in FILES.items():
        (tmp_path / "source" / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "source" / path).write_bytes(data)
    return tmp_path / "source"


def test_copy_is_closed_when_acls_cannot_be_read(subtests, node, source, monkeypatch, caplog):
    def getxattr(file, *arguments, **options):
        path = os.readlink(f"/proc/self/fd/{file}") if isinstance(file, int) else file
        if str(path).startswith(str(source)):
            raise OSError(errno.EIO, "Input/output error")
        return real_getxattr(file, *arguments, **options)

    def check(row):
        output = source.with_name(row)
        assert ROWS[row](node, source, output) == (UNKNOWN_ACL_WARNING,)
        assert (output / "small").read_bytes() == b"small"
        assert stat.S_IMODE((output / "small").stat().st_mode) == 0o600

    real_getxattr = os.getxattr
    monkeypatch.setattr(os, "getxattr", getxattr)
    check_cells(subtests, {row: partial(check, row) for row in ROWS})

    source_modes._warn_of_unknown_acl.cache_clear()
    for path in ("small", "sub/large"):
        node.import_file(source / path, f"alone/{path}")
        node.export(f"alone/{path}", source.with_name("alone"), overwrite=True)
        assert stat.S_IMODE(source.with_name("alone").stat().st_mode) == 0o600
    assert caplog.messages.count(UNKNOWN_ACL_WARNING) == 1


def test_source_is_shared_when_its_inode_numbers_change(subtests, node, source, monkeypatch):
    def renumber(*arguments):
        found = convert(*arguments)
        is_ours = found.kind == "file" and found.inode in inodes
        return dataclasses.replace(found, inode=next(numbers)) if is_ours else found

    def check(row):
        output = source.with_name(row)
        assert not ROWS[row](node, source, output)
        assert {path: (output / path).read_bytes() for path in FILES} == FILES

    inodes, numbers = {(source / path).stat().st_ino for path in FILES}, count(2**40)
    convert = disk._to_file_stat
    monkeypatch.setattr(disk, "_to_file_stat", renumber)
    check_cells(subtests, {row: partial(check, row) for row in ROWS})


def test_source_is_changed_when_a_file_is_swapped_for_one_of_the_same_size_and_time(source):
    tree = scan.scan_tree(disk.OsDisk(), source, follow_links=False)
    old, other = (source / "small").stat(), source.with_name("other")
    while not other.exists() or other.stat().st_ctime_ns == old.st_ctime_ns:
        other.write_bytes(b"other")
        os.utime(other, ns=(old.st_atime_ns, old.st_mtime_ns))
    other.replace(source / "small")
    with pytest.raises(SourceChanged):
        list(scan.serialize_tree(disk.OsDisk(), tree))


def test_link_is_named_when_its_target_is_excluded(subtests, node, source):
    def check(row):
        (warning,) = ROWS[row](node, source, source.with_name(row), exclude=".git")
        assert "sub/scan.bin" in warning
        assert "indirect" in warning
        assert "healthy" not in warning
        followed = source.with_name(f"{row}-followed")
        assert not ROWS[row](node, source, followed, exclude=".git", follow_links=True)
        assert (followed / "sub/scan.bin").read_bytes() == b"scan"

    (source / "sub/scan.bin").symlink_to("../.git/annex/key")
    (source / "indirect").symlink_to("sub/scan.bin")
    (source / "healthy").symlink_to("sub/large")
    check_cells(subtests, {row: partial(check, row) for row in ROWS})
