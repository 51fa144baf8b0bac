"""Tests for what a gateway does while machines are off. Its clients see no warnings."""

import pytest

from gossipcache.errors import QuorumLost
from gossipcache.requests import StatusRequest
from gossipcache.testing import LocalNode, cluster
from tests.e2e.cluster import wait_until
from tests.gateway.conftest import GatewayClient
from tests.gateway.oci.test_api import digest_of, push_image
from tests.gateway.s3.test_api import xml_texts

pytestmark = pytest.mark.slow

SETTINGS = {"gateway.listen": "127.0.0.1:0"}


def wait_until_degraded(node: LocalNode) -> None:
    wait_until(lambda: node.client.send(StatusRequest()).degraded is True, "the quorum is lost")


def restart_alone(node: LocalNode) -> GatewayClient:
    """Start a node whose fellow schedulers are off, without waiting for them."""
    node.kill()
    node._spawn()
    node._send_flags()
    node._wait_until_ready()
    wait_until_degraded(node)
    return GatewayClient(node)


def test_gateway_refuses_what_would_need_warning_when_two_of_three_are_off() -> None:
    with cluster(3, {**SETTINGS, "gateway.copies": 3}) as (survivor, *others):
        gateway = GatewayClient(survivor)
        assert gateway("PUT", "/s3/team/latest", b"old").status == 200
        manifest = push_image(gateway, "v1")
        for node in others:
            node.kill()
        wait_until_degraded(survivor)
        destination = {"Destination": "/cache/team/other"}
        responses = [
            gateway("PUT", "/s3/team/latest", b"new"),
            gateway("PUT", "/s3/team/other", None, {"x-amz-copy-source": "team/latest"}),
            gateway("POST", "/s3/team/other?uploads"),
            gateway("DELETE", "/s3/team/latest"),
            gateway("GET", "/s3/team/latest"),
            gateway("PUT", "/cache/team/other", b"new"),
            gateway("MOVE", "/cache/team/latest", None, destination),
            gateway("DELETE", "/cache/team/latest"),
            gateway("HEAD", "/cache/team/latest"),
            gateway("PUT", "/v2/app/manifests/v2", manifest),
            gateway("DELETE", "/v2/app/manifests/v1"),
            gateway("GET", "/v2/app/manifests/v1"),
        ]
        assert [response.status for response in responses] == [503] * len(responses)
        assert gateway("GET", f"/v2/app/manifests/{digest_of(manifest)}").body == manifest
        assert survivor.read("team/latest") == b"old"


def test_gateway_works_on_the_machine_of_two_that_went_on() -> None:
    with cluster(2, SETTINGS) as (lost, survivor):
        lost.import_bytes(b"data", "team/before", copies=2)
        lost.kill()
        wait_until_degraded(survivor)
        gateway = GatewayClient(survivor)
        for key, listed in (("one", ["before", "one"]), ("two", ["before", "one", "two"])):
            assert gateway("HEAD", f"/s3/team/{key}").status == 404
            assert gateway("PUT", f"/s3/team/{key}", b"data").status == 200
            assert gateway("GET", f"/s3/team/{key}").body == b"data"
            assert xml_texts(gateway("GET", "/s3/team"), "Key") == listed
            assert not survivor.exists("absent")
            gateway = restart_alone(survivor)

        survivor.kill()
        gateway = restart_alone(lost)
        for url in ("/s3/team/one", "/s3/team/before", "/s3/team"):
            assert gateway("GET", url).status == 503, "it has missed the uploads"
        with pytest.raises(QuorumLost):
            lost.exists("team/one")
        assert gateway("PUT", "/s3/other").status == 200
        assert gateway("PUT", "/s3/other/key", b"data").status == 200
        assert gateway("HEAD", f"/v2/app/blobs/{digest_of(b'layer')}").status == 404
        push_image(gateway, "v1")
