"""A running node must not need its installation, which an upgrade removes."""

import os
from types import SimpleNamespace

import pytest

from gossipcache import Cache
from tests.e2e.cluster import create_cluster
from tests.gateway.conftest import GatewayClient
from tests.gateway.oci.test_api import push_image

REFUSE_IMPORTS = """
import os, sys

def refuse(event, arguments):
    if event == "import" and os.path.exists(os.environ["REMOVED"]):
        with open(os.environ["REMOVED"], "a") as log:
            print(arguments[0], file=log)
        raise ModuleNotFoundError(arguments[0])

sys.addaudithook(refuse)
"""
"""Stands for the removal of the package, its dependencies and the standard library."""


@pytest.mark.slow
def test_node_imports_nothing_once_it_is_ready(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(REFUSE_IMPORTS)
    removed, model = tmp_path / "removed", tmp_path / "model"
    environment = {
        "PYTHONPATH": str(tmp_path),
        "REMOVED": str(removed),
        "GOSSIPCACHE_GATEWAY_LISTEN": "127.0.0.1:0",
    }
    model.mkdir()
    weights = bytearray(os.urandom(2**24))
    with create_cluster(tmp_path / "nodes", environment) as cluster:
        nodes = [cluster.create_node(), cluster.create_node()]
        for node in nodes:
            node.use_fork_server = False
            node.spawn(nodes[0].address)
            node.await_ready()
        for node in nodes:
            node.expect_members(2)
        writer, reader = (Cache(node.home.path, start=False) for node in nodes)
        gateway = GatewayClient(SimpleNamespace(home=nodes[1].home.path))
        removed.touch()

        for _ in range(2):
            weights[::4096] = os.urandom(len(weights) // 4096)
            (model / "weights").write_bytes(weights)
            writer.import_file(model, replace=True)
            reader.export("model", tmp_path / "output", overwrite=True, exclude="*.tmp")
            assert (tmp_path / "output/weights").read_bytes() == weights
        assert nodes[0].metric("patches_created") == 1
        push_image(gateway, "latest")
        checksum = {"x-amz-checksum-crc32": "rfPzYw=="}
        assert gateway("PUT", "/s3/bucket/key", b"data", checksum).status == 200
        for method, path in (("GET", "/s3/bucket"), ("PROPFIND", "/cache/"), ("GET", "/ui/")):
            assert gateway(method, path).status < 300
        for command in ("status", "ls", "ls --local", "gc", "verify", "node drain"):
            assert nodes[0].run(*command.split()).returncode == 0
        writer.close()
        reader.close()
    assert removed.read_text() == ""
