"""The layers below a message: keys, records, datagrams and frames."""

import io
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import trio
from trio.testing import MemoryReceiveStream

from gossipcache.admin.admission import _send_enrollment_request
from gossipcache.auth.trust import load_trust_store
from gossipcache.net import connection, rpc
from gossipcache.net.aead_stream import AeadStream
from gossipcache.net.datagram_crypto import DatagramCipher
from gossipcache.net.frames import encode_piece_prefix
from gossipcache.net.tls import TlsSecurity
from gossipcache.net.websocket import encode_frame, encode_frame_header
from gossipcache.protocol import codec
from gossipcache.protocol.messages.enrollment import RootCertificateRequest
from gossipcache.protocol.messages.rpc import ConnectionPurpose, Hello, RpcRequest
from gossipcache.system import compression
from gossipcache.system.disk import OsDisk
from gossipcache.system.real_env import create_real_env
from tests.compatibility.encodings.cluster import create_credentials
from tests.compatibility.encodings.sample import (
    ALICE,
    BOB,
    Encoding,
    Values,
    make_noise,
    summarize,
    temporary_directory,
)
from tests.fakes.tcp import tcp_pair

_SECRET = make_noise(32)
_BLOCK = make_noise(37) * 111
"""Its planes differ in content and in length."""


async def _send_first_records(purpose: ConnectionPurpose) -> list[bytes]:
    """Shake hands with fixed entropy, and return the first record of each side."""
    sides = []
    for identity in (ALICE, BOB):
        env = replace(create_real_env(), entropy=partial(make_noise, seed=identity.node_id.hex()))
        credentials = create_credentials(identity)
        sides.append(TlsSecurity(env, identity, credentials, load_trust_store(credentials)))
    async with tcp_pair() as (near, far):
        accepted = []

        async def accept() -> None:
            accepted.append(await sides[1].accept(far))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept)
            dialled = await sides[0].connect(near, purpose)
        await dialled.stream.send_all(b"request")
        await accepted[0].stream.send_all(b"response")
        return [bytes(await far.receive_some()), bytes(await near.receive_some())]


async def _send_records_under_three_keys() -> str:
    sent = bytearray()

    async def send_all(record: bytes) -> None:
        sent.extend(record)

    stream = AeadStream(Mock(send_all=send_all), _SECRET, b"")
    for _ in range(2**15 + 2):
        await stream.send_all(b"x")
    return summarize(sent)


async def _write_compressed_record() -> bytes:
    async with tcp_pair() as (near, far):
        stream = AeadStream(near, _SECRET, b"")
        stream.may_compress = True
        # The stream would not compress on a link as fast as this one.
        with (
            temporary_directory() as directory,
            patch.object(stream, "_compress", compression.compress_block),
            closing(OsDisk().open(directory / "piece", "create")) as file,
        ):
            file.write_at(0, _BLOCK)
            await stream.send_file(file, 0, len(_BLOCK))
        await stream.send_eof()
        assert stream.saved_bytes
        return b"".join([chunk async for chunk in far])


async def _read_compressed_record(data: bytes) -> str:
    content = bytearray()
    async with tcp_pair() as (near, far):
        await near.send_all(data)
        await near.send_eof()
        await AeadStream(far, b"", _SECRET).receive_chunks(len(_BLOCK), len(_BLOCK), content.extend)
    return summarize(content)


def _expand_block(body: bytes) -> str:
    return summarize(compression.expand_block(body, len(_BLOCK)))


def _encrypt_datagrams() -> list[bytes]:
    datagrams = []
    for sender, receiver in ((ALICE, BOB), (BOB, ALICE)):
        cipher = DatagramCipher(sender, make_noise)
        datagrams += [cipher.encrypt_datagram(b"ping", receiver.public_key) for _ in range(2)]
    return datagrams


def _write_greeting() -> bytes:
    stream = AsyncMock()
    trio.run(connection._send_greeting, stream, Hello(run=make_noise(16)))
    return bytes(stream.send_all.call_args.args[0])


def _read_greeting(data: bytes) -> object:
    stream: Any = MemoryReceiveStream()
    stream.put_data(data)
    stream.put_eof()
    return trio.run(connection._receive_greeting, stream)


def _write_enrollment_frame() -> bytes:
    """Send a message to a socket that echoes it, since both directions have the same framing."""
    frames = io.BytesIO()

    def sendall(frame: bytes) -> None:
        frames.write(frame)
        frames.seek(0)

    stream = Mock(sendall=sendall, recv=frames.read)
    _send_enrollment_request(stream, RootCertificateRequest(), RootCertificateRequest)
    return frames.getvalue()


def _read_enrollment_frame(data: bytes) -> object:
    stream = Mock(recv=io.BytesIO(data).read)
    return _send_enrollment_request(stream, RootCertificateRequest(), RootCertificateRequest)


ENCODINGS = {
    "compressed block": Encoding(partial(compression._compress, _BLOCK, 1), _expand_block),
    "compressed block in planes": Encoding(
        lambda: compression._compress(_BLOCK, compression._PLANE_COUNT), _expand_block
    ),
    "compressed record": Encoding(
        partial(trio.run, _write_compressed_record),
        lambda data: trio.run(_read_compressed_record, data),
    ),
    "datagram": Encoding(
        lambda: _encrypt_datagrams()[0],
        lambda data: DatagramCipher(BOB, make_noise).decrypt_datagram(data),
    ),
    "greeting": Encoding(_write_greeting, _read_greeting),
    "enrollment frame": Encoding(_write_enrollment_frame, _read_enrollment_frame),
    "RPC envelope": Encoding(
        lambda: rpc._encode_envelope(RpcRequest(id=300, body={"t": "link-ping"})),
        lambda data: codec.decode_noncanonical(data, RpcRequest),
    ),
}
VALUES: Values = {
    "keys of a piece channel": partial(trio.run, _send_first_records, "pieces"),
    "keys of an upload channel": partial(trio.run, _send_first_records, "upload"),
    "rekeying of records": partial(trio.run, _send_records_under_three_keys),
    "nonces of datagrams": _encrypt_datagrams,
    "canonical CBOR": lambda: codec.encode_builtins({"bb": 1.5, "c": [2**40, None], "a": b"x"}),
    "piece prefix": lambda: [encode_piece_prefix(7**power, 5**power) for power in range(12)],
    "frame header": lambda: [encode_frame_header(size) for size in (125, 126, 65535, 65536)],
    "masked frame": lambda: encode_frame(b"message", b"mask"),
}
