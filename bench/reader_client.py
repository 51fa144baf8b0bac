"""Read one file for `bench.readers`: `python reader_client.py METHOD ARGUMENT...`.

Prints a line when it is ready, and starts when it receives one. Then prints the seconds until the
first byte, the seconds until the last byte, and the content's CRC-32.
"""

import subprocess
import sys
import time
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

from gossipcache import Cache

CHUNK_BYTES = 64 * 1024
RANGE_BYTES, CONCURRENT_RANGES = 8 * 2**20, 10
"""The defaults of boto3 and the AWS CLI."""

_opener = build_opener(ProxyHandler({}))


def iter_exported_file(output: str, *command: str) -> Iterator[bytes]:
    subprocess.run([*command, output], stdout=subprocess.DEVNULL, check=True)
    with Path(output).open("rb") as file:
        yield from iter(partial(file.read, CHUNK_BYTES), b"")
    Path(output).unlink()


def iter_stdout(*command: str) -> Iterator[bytes]:
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        yield from iter(partial(process.stdout.read, CHUNK_BYTES), b"")


def iter_opened_file(home: str, name: str) -> Iterator[bytes]:
    with Cache(home, start=False) as cache, cache.open(name) as file:
        yield from iter(partial(file.read, CHUNK_BYTES), b"")


def iter_response(url: str) -> Iterator[bytes]:
    with _opener.open(url) as response:
        yield from iter(partial(response.read, CHUNK_BYTES), b"")


def iter_ranges(url: str) -> Iterator[bytes]:
    """Ask for the size, and then download several ranges at a time."""
    with _opener.open(Request(url, method="HEAD")) as response:
        size = int(response.headers["content-length"])

    def read_range(start: int) -> bytes:
        request = Request(url, headers={"range": f"bytes={start}-{start + RANGE_BYTES - 1}"})
        with _opener.open(request) as response:
            return bytes(response.read())

    with ThreadPoolExecutor(CONCURRENT_RANGES) as pool:
        yield from pool.map(read_range, range(0, size, RANGE_BYTES))


METHODS: dict[str, Callable[..., Iterator[bytes]]] = {
    "file": iter_exported_file,
    "stdout": iter_stdout,
    "open": iter_opened_file,
    "get": iter_response,
    "ranges": iter_ranges,
}


def main(method: str, *arguments: str) -> None:
    print("ready", flush=True)
    sys.stdin.readline()
    started = time.perf_counter()
    chunks = METHODS[method](*arguments)
    checksum = zlib.crc32(next(chunks))
    first_byte_s = time.perf_counter() - started
    for chunk in chunks:
        checksum = zlib.crc32(chunk, checksum)
    print(first_byte_s, time.perf_counter() - started, checksum, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
