"""Tests for the TLS layer. See test_pool.py for authentication and revocation."""

import dataclasses
import os
import ssl
from collections.abc import Callable

import pytest
import trio

from gossipcache.auth.trust import ClusterIdentity, TrustStore
from gossipcache.net.tls import TlsSecurity
from gossipcache.protocol.signing import Identity
from gossipcache.system.real_env import create_real_env
from tests.fakes.authority import FakeCluster
from tests.fakes.env import InlineWorkers
from tests.net.harness import make_tls
from tests.net.memory import stream_pair


def test_private_key_file_descriptor_is_closed() -> None:
    before = os.listdir("/proc/self/fd")
    make_tls(Identity(b"1" * 32))
    assert os.listdir("/proc/self/fd") == before


@pytest.mark.slow
async def test_tls_1_2_is_rejected() -> None:
    async def refuse() -> None:
        with pytest.raises(trio.BrokenResourceError):
            await make_tls(Identity(b"1" * 32)).accept(far)
        await far.aclose()

    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    near, far = stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(refuse)
        with pytest.raises(trio.BrokenResourceError):
            await trio.SSLStream(near, context).do_handshake()


async def test_credentials_renewed_during_context_creation_are_used() -> None:
    class SlowWorkers(InlineWorkers):
        async def run[R](self, work: Callable[[], R]) -> R:
            done = work()
            tls.update_credentials(new)
            return done

    identity, other = Identity(b"1" * 32), Identity(b"2" * 32)
    old, new = (FakeCluster(name).credentials(identity) for name in ("old", "new"))
    env = dataclasses.replace(create_real_env(), workers=SlowWorkers())
    tls = TlsSecurity(env, identity, old, TrustStore(ClusterIdentity(new.cluster_id, new.root_key)))
    near, far = stream_pair()
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(make_tls(other, FakeCluster("new").credentials(other)).accept, far)
            assert (await tls.connect(near, "control")).public_key == other.public_key
