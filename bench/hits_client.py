"""Make calls through one interface at a time, for `hits`. Usage: `S3_URL [HOME HOLDER_HOME]`.

Without the homes, the URL is that of another S3 server. Each line of stdin is a `Turn` in JSON.
The answer is the CPU seconds of its calls, or null if this build lacks the method. This is a
script of its own, so that it can import the library of another commit.
"""

import http.client
import json
import re
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import fsspec

from gossipcache import Cache

BUCKET = "bench"
FILE_BYTES = {"4kB": 4_000, "8MiB": 8 * 2**20, "64MiB": 64 * 2**20, "names": 100, "tree": 10_000}
"""By group. A file is called `bench/GROUP/NUMBER`."""
RANGE_BYTES = 64 * 1024
BATCH_FILES = 256
PEER_RETRY_DELAYS_S = (0.1, 0.3, 1.0, 3.0)

Methods = dict[str, Callable[..., Any]]


class Turn(NamedTuple):
    """Calls of one method, one for each name. A batch takes `BATCH_FILES` of them."""

    interface: str
    method: str
    names: Sequence[str]
    callers: int = 1


def make_content(name: str) -> bytes:
    return Random(name).randbytes(FILE_BYTES[name.split("/")[1]])


def build_s3_methods(url: str, *, is_peer: bool) -> Methods:
    parts = urlsplit(url)
    idle: list[http.client.HTTPConnection] = []

    def close_connections() -> None:
        while idle:
            idle.pop().close()

    def send(
        method: str, name: str, body: bytes | None, headers: dict[str, str]
    ) -> tuple[int, bytes]:
        try:
            connection = idle.pop()
        except IndexError:
            connection = http.client.HTTPConnection(parts.netloc)
        connection.request(method, f"{parts.path}/{name}", body, headers)
        response = connection.getresponse()
        content = response.read()
        idle.append(connection)
        return response.status, content

    def request(method: str, name: str, body: bytes | None = None, **headers: str) -> bytes:
        status, content = send(method, name, body, headers)
        # Soon after its start, SeaweedFS closes an internal connection under concurrent writes.
        for delay_s in PEER_RETRY_DELAYS_S if is_peer else ():
            if status != 500:
                break
            time.sleep(delay_s)
            status, content = send(method, name, body, headers)
        if status == 404:
            raise FileNotFoundError(name)
        if status >= 300:
            raise RuntimeError(f"cannot {method} {name}: {status} {content[:200]!r}")
        return content

    def is_missing(name: str) -> bool:
        with suppress(FileNotFoundError):
            request("HEAD", name)
            return False
        return True

    def list_keys(prefix: str) -> list[bytes]:
        query = f"list-type=2&prefix={prefix.removeprefix(f'{BUCKET}/')}"
        return re.findall(b"<Key>(.*?)</Key>", request("GET", f"{BUCKET}?{query}"))

    return {
        "reconnect": close_connections,
        "read": partial(request, "GET"),
        "range": lambda name, at: request("GET", name, Range=f"bytes={at}-{at + RANGE_BYTES - 1}"),
        "stat": lambda name: request("HEAD", name) == b"",
        "miss": is_missing,
        "write": partial(request, "PUT"),
        "delete": partial(request, "DELETE"),
        "list": list_keys,
    }


def build_library_methods(cache: Cache, stack: ExitStack) -> Methods:
    files: dict[str, Any] = {}

    def read_range(name: str, offset: int) -> bytes:
        if name not in files:
            files[name] = stack.enter_context(cache.open(name, whole=False))
            stack.callback(files.pop, name)
        files[name].seek(offset)
        return bytes(files[name].read(RANGE_BYTES))

    methods: Methods = {
        "read": cache.read,
        "range": read_range,
        "stat": cache.exists,
        "miss": lambda name: not cache.exists(name),
        "write": lambda name, content: cache.import_bytes(content, name),
        "delete": cache.delete,
        "list": lambda prefix: list(cache.list(prefix)),
    }
    if hasattr(cache, "read_many"):  # A baseline may lack it.
        methods["batch"] = cache.read_many
    return methods


def plan_calls(turn: Turn) -> list[tuple[Any, ...]]:
    names = turn.names
    match turn.method:
        case "batch":
            return [(names[at : at + BATCH_FILES],) for at in range(0, len(names), BATCH_FILES)]
        case "range":
            last = FILE_BYTES["64MiB"] - RANGE_BYTES
            return [(name, Random(number).randrange(last)) for number, name in enumerate(names)]
        case "write":
            return [(name, make_content(name)) for name in names]
    return [(name,) for name in names]


def check_results(turn: Turn, calls: Sequence[tuple[Any, ...]], results: Sequence[Any]) -> None:
    match turn.method:
        case "read":
            is_right = list(results) == list(map(make_content, turn.names))
        case "batch":
            contents = [content for batch in results for content in batch]
            is_right = contents == list(map(make_content, turn.names))
        case "range":
            whole = make_content(turn.names[0])
            is_right = list(results) == [whole[at : at + RANGE_BYTES] for _, at in calls]
        case "list":
            is_right = all(len(result) == 1000 for result in results)
        case "stat" | "miss":
            is_right = all(results)
        case _:
            is_right = True  # A write or a deletion raises if it fails.
    if not is_right:
        raise RuntimeError(f"wrong result of {turn.method} through {turn.interface}")


def time_turn(turn: Turn, method: Callable[..., Any]) -> float:
    calls = plan_calls(turn)
    started_s = time.process_time()
    if turn.callers == 1:
        results = [method(*arguments) for arguments in calls]
    else:
        with ThreadPoolExecutor(turn.callers) as pool:
            results = list(pool.map(lambda arguments: method(*arguments), calls))
    cpu_s = time.process_time() - started_s
    check_results(turn, calls, results)
    return cpu_s


def publish(holder: Cache, names: Sequence[str]) -> None:
    """Import one group: the tree as a directory, and any other file as an entry."""
    with tempfile.TemporaryDirectory() as directory:
        paths = {name: Path(directory, name.rpartition("/")[2]) for name in names}
        for name, path in paths.items():
            path.write_bytes(make_content(name))
        if names[0].startswith(f"{BUCKET}/tree/"):
            holder.import_file(directory, f"{BUCKET}/tree")
        else:
            holder.import_files((path, name) for name, path in paths.items())


def evict_all(reader: Cache) -> None:
    reader.gc(all=True)
    for item in list(reader.list(local=True)):  # A download lingers, and `gc` spares it.
        reader.delete(item.name, local=True, force=True)


def cache_all(reader: Cache, names: Sequence[str]) -> None:
    is_tree = names[0].startswith(f"{BUCKET}/tree/")
    for name in [f"{BUCKET}/tree"] if is_tree else dict.fromkeys(names):
        reader.pin(name)
        reader.unpin(name)


def main(url: str, *homes: str) -> None:
    stack, interfaces = ExitStack(), {"S3": build_s3_methods(url, is_peer=not homes)}
    setup: Methods = {}
    if homes:
        reader, holder = (Cache(home, start=False) for home in homes)
        interfaces["Cache"] = build_library_methods(reader, stack)
        open_files = partial(fsspec.filesystem, "gossipcache", home=homes[0], start=False)
        setup = {
            "publish": partial(publish, holder),
            "warm": partial(cache_all, reader),
            "cold": lambda _names: evict_all(reader),
        }
    else:
        open_files = partial(
            fsspec.filesystem, "s3", anon=True, endpoint_url=url, use_listings_cache=False
        )
    for line in sys.stdin:
        turn, cpu_s = Turn(*json.loads(line)), None
        if turn.interface == "fsspec" and "fsspec" not in interfaces:  # Only this needs s3fs.
            interfaces["fsspec"] = {"read": open_files().cat_file}
        interfaces["S3"]["reconnect"]()  # The server may have closed an idle connection.
        with stack:
            if turn.method in setup:
                setup[turn.method](turn.names)
            elif turn.method in interfaces[turn.interface]:
                cpu_s = time_turn(turn, interfaces[turn.interface][turn.method])
        print(json.dumps(cpu_s), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
