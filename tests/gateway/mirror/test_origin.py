"""Tests for the HTTP client that need no gateway."""

from collections.abc import AsyncIterator
from contextlib import aclosing

import httpx2
import pytest
import trio
import trio.testing

from gossipcache.errors import NodeUnreachable, UsageError
from gossipcache.gateway.huggingface.upstream import UpstreamHub
from gossipcache.gateway.mirror.auth import ANONYMOUS
from gossipcache.gateway.mirror.origin import OriginClient

SIZE = 2**30


class _Trickle(httpx2.AsyncByteStream):
    def __aiter__(self) -> AsyncIterator[bytes]:
        return self

    async def __anext__(self) -> bytes:
        await trio.sleep(2)
        return b" "


@pytest.fixture
def client() -> OriginClient:
    def respond(request: httpx2.Request) -> httpx2.Response:
        content_range = request.headers.get("range", "").replace("=", " ")
        return httpx2.Response(200, headers={"content-range": content_range}, stream=_Trickle())

    client = UpstreamHub("http://127.0.0.1")
    client._client = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    return client


async def test_read_times_out_when_origin_trickles(
    client: OriginClient, autojump_clock: trio.testing.MockClock
) -> None:
    with trio.fail_after(600), pytest.raises(NodeUnreachable):
        await client.read("/", ANONYMOUS)


async def test_iter_range_times_out_when_origin_trickles(
    client: OriginClient, autojump_clock: trio.testing.MockClock
) -> None:
    async with aclosing(client.iter_range("/", ANONYMOUS, {}, SIZE, 0, SIZE)) as chunks:
        with trio.fail_after(600), pytest.raises(NodeUnreachable):
            _ = [chunk async for chunk in chunks]


async def test_iter_range_fails_when_origin_sends_other_range(
    client: OriginClient, autojump_clock: trio.testing.MockClock
) -> None:
    def respond(request: httpx2.Request) -> httpx2.Response:
        headers = {"content-range": "bytes 0-3/10"}
        return httpx2.Response(206, headers=headers, stream=httpx2.ByteStream(b"0123"))

    client._client = httpx2.AsyncClient(transport=httpx2.MockTransport(respond))
    async with aclosing(client.iter_range("/", ANONYMOUS, {}, 10, 4, 8)) as chunks:
        with pytest.raises(NodeUnreachable):
            await anext(chunks)


async def test_run_raises_usage_error_when_ca_file_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SSL_CERT_FILE", "/missing")
    with pytest.raises(UsageError):
        await UpstreamHub("https://hub.example").run()
