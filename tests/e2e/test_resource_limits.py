"""End-to-end tests of a process that has reached a limit on its descriptors or threads."""

import itertools
import os
import resource
from pathlib import Path

import pytest

from gossipcache import testing
from gossipcache.errors import GossipcacheError
from gossipcache.requests import StopRequest

pytestmark = pytest.mark.slow


def test_node_names_limit_on_descriptors_and_recovers(tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(os.urandom(4 * 2**20))
    with testing.cluster(1) as (node,):
        assert node._process is not None
        node.import_bytes(b"data", "first")  # Its connection stays open.
        pid = node._process.pid
        limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        with pytest.raises(GossipcacheError, match="ulimit -n"):
            node.import_bytes(os.urandom(2**20), "bytes")
        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        node.stat("first")
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        with pytest.raises(GossipcacheError, match="ulimit -n"):
            node.import_file(source, "file")

        resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
        node.import_file(source, "file")


def test_export_names_limit_when_client_cannot_receive_descriptor(tmp_path: Path) -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with testing.cluster(1) as (node,):
        node.import_bytes(os.urandom(2**20), "file")
        node.export("file", tmp_path / "first")  # This loads the modules.
        try:
            # Each step of the export in turn is the first to find no free descriptor.
            for limit in itertools.count(3):
                resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limits[1]))
                try:
                    node.export("file", tmp_path / str(limit))
                    break
                except GossipcacheError as error:
                    assert "open files" in str(error)  # noqa: PT017 (the last attempt succeeds)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.skipif(os.getuid() == 0, reason="root is exempt from 'ulimit -u'")
def test_node_leaks_no_space_and_stops_at_limit_on_threads() -> None:
    with testing.cluster(1, {"store.quota_bytes": "20MiB"}) as (node,):
        assert node._process is not None
        resource.prlimit(node._process.pid, resource.RLIMIT_NPROC, (1, 1))
        for _ in range(20):
            try:
                node.import_bytes(os.urandom(2 * 2**20), "file", replace=True)
            except GossipcacheError as error:
                assert "ulimit -u" in str(error)  # noqa: PT017 (an idle thread may be left)
        node.client.send(StopRequest())
        assert node._process.wait(20) == 0
        assert "Traceback" not in (node.home / "node.log").read_text()
