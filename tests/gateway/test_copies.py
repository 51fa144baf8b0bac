"""Tests that uploads survive the loss of the node that received them."""

import os
import time

import pytest

from gossipcache.testing import cluster
from tests.gateway.conftest import GatewayClient
from tests.gateway.oci.test_api import push_image


@pytest.mark.slow
def test_upload_survives_node_crash() -> None:
    with cluster(nodes=3, settings={"gateway.listen": "127.0.0.1:0"}) as nodes:
        one, two, _ = map(GatewayClient, nodes)
        data = os.urandom(2**21)
        assert one("PUT", "/cache/file", data).status == 201
        manifest = push_image(one, "v1")
        nodes[0].kill()
        assert two("GET", "/cache/file").body == data
        assert two("GET", "/v2/app/manifests/v1").body == manifest
        assert two("PUT", "/cache/file", b"new").status == 201
        assert two("GET", "/cache/file").body == b"new"


@pytest.mark.slow
def test_request_fails_fast_when_only_holder_is_dead() -> None:
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.copies": "1"}
    with cluster(nodes=2, settings=settings) as nodes:
        one, two = map(GatewayClient, nodes)
        assert one("PUT", "/cache/file", os.urandom(2**21)).status == 201
        nodes[0].kill()
        started = time.monotonic()
        response = two("GET", "/cache/file")
        assert time.monotonic() - started < 15.0
        assert response.status == 503
        assert b"node-1" in response.body
        listing = two("GET", "/cache/")
        assert listing.status == 503 or b">file</a>" in listing.body, "the file must not be omitted"
