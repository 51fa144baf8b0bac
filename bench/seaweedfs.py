"""Run SeaweedFS, the server that a user would run instead of a cache. conda-forge has it."""

import json
import socket
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.measure import Process

START_TIMEOUT_S = 120.0
_PORT_OPTIONS = [
    f"{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")
]


def find_free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
        return [stack.enter_context(server).getsockname()[1] for server in servers]


@contextmanager
def run_seaweedfs(directory: Path, bucket: str) -> Iterator[tuple[Process, int]]:
    """Run a server on loopback with an open bucket, and yield it with its S3 port."""
    directory.mkdir()
    ports = find_free_ports(len(_PORT_OPTIONS))
    anonymous = {"name": "anonymous", "actions": ["Admin", "Read", "Write", "List"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [anonymous]}))
    command = ["weed", f"-logdir={directory}", "server", f"-dir={directory}"]
    command += ["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    command += ["-s3", f"-s3.config={directory}/s3.json", "-s3.port.iceberg=0"]
    command += ["-volume.max=32", "-master.volumeSizeLimitMB=1024"]
    command += [f"-{part}.localSocket={directory}/{part}.sock" for part in ("filer", "s3")]
    command += [f"-{option}={port}" for option, port in zip(_PORT_OPTIONS, ports, strict=True)]
    process = Process(command, log=directory / "output.log")
    try:
        _put_when_ready(f"http://127.0.0.1:{ports[0]}/{bucket}", b"")
        _put_when_ready(f"http://127.0.0.1:{ports[0]}/{bucket}/first", b"needs a volume")
        yield process, ports[0]
    finally:
        process.stop()


def _put_when_ready(url: str, body: bytes) -> None:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    deadline = time.monotonic() + START_TIMEOUT_S
    while True:
        try:
            opener.open(urllib.request.Request(url, body, method="PUT")).close()
            return
        except OSError:
            if time.monotonic() >= deadline:
                raise
        time.sleep(0.2)
