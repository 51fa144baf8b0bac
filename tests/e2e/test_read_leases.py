"""Read leases between real processes."""

from contextlib import closing

import pytest

from gossipcache import Cache
from gossipcache.client.transport.api import ControlClient
from gossipcache.home.directory import Home
from gossipcache.testing import cluster as run_local_cluster
from tests.control import call_api
from tests.e2e.cluster import create_cluster, wait_until
from tests.gateway.conftest import GatewayClient

pytestmark = pytest.mark.slow


def read_until_leased(node, cache, name):
    def is_leased():
        before = node.metric("leased_lookups")
        for _ in range(20):
            cache.read(name)
        return node.metric("leased_lookups") - before >= 20

    wait_until(is_leased, "a lease")


@pytest.mark.parametrize("count", [2, 3])
def test_leased_reader_sees_each_replace(tmp_path, count):
    with create_cluster(tmp_path) as cluster:
        writer_node, reader_node, *_ = cluster.start(count)
        writer, reader = (Cache(node.home.path, start=False) for node in (writer_node, reader_node))
        writer.import_bytes(b"first", "set/name")
        for content in (b"second", b"third"):
            read_until_leased(reader_node, reader, "set/name")
            writer.import_bytes(content, "set/name", replace=True)
            assert reader.read("set/name") == content


def test_frozen_reader_delays_one_write_and_wakes_to_new_content(tmp_path):
    with create_cluster(tmp_path) as cluster:
        writer_node, reader_node, _ = cluster.start(3)
        writer, reader = (Cache(node.home.path, start=False) for node in (writer_node, reader_node))
        # A write that a frozen scheduler owns would wait for it even without a lease.
        name = cluster.find_cid_for_replicas(writer_node)
        writer.import_bytes(b"first", name)
        read_until_leased(reader_node, reader, name)

        reader_node.freeze()
        for content in (b"second", b"third"):
            writer.import_bytes(content, name, replace=True)
        reader_node.thaw()

        assert reader.read(name) == b"third"
        # The scenario `read-leases` limits the length of that wait, in virtual time.
        assert writer_node.metric("read_lease_recalls_waited_out") == 1


@pytest.mark.parametrize("count", [2, 3])
def test_no_write_waits_for_reader_that_has_stopped(tmp_path, count):
    with create_cluster(tmp_path) as cluster:
        writer_node, reader_node, *_ = cluster.start(count)
        writer, reader = (Cache(node.home.path, start=False) for node in (writer_node, reader_node))
        writer.import_bytes(b"first", "set/name")
        read_until_leased(reader_node, reader, "set/name")

        assert reader_node.run("node", "stop").returncode == 0
        writer.import_bytes(b"second", "set/name", replace=True)

        assert writer_node.metric("read_lease_recalls_waited_out") == 0


def test_gateway_reads_under_a_lease():
    with run_local_cluster(3, settings={"gateway.listen": "127.0.0.1:0"}) as (writer, reader, _):
        gateway = GatewayClient(reader)

        def count_leased_lookups():
            with closing(ControlClient(Home(reader.home))) as client:
                return call_api(client, "GET", "/v1/status")["metrics"]["leased_lookups"]

        def is_leased():
            before = count_leased_lookups()
            for method in ("GET", "HEAD") * 10:
                assert gateway(method, "/s3/bucket/key").status == 200
            return count_leased_lookups() - before >= 20

        writer.import_bytes(b"first", "bucket/key")
        wait_until(is_leased, "a lease")
        writer.import_bytes(b"second", "bucket/key", replace=True)
        assert gateway("GET", "/s3/bucket/key").body == b"second"
