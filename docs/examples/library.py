"""The library in one sitting: `python docs/examples/library.py`."""

import tempfile
from pathlib import Path

import trio

from gossipcache import AsyncCache, Cache, open_node
from gossipcache.errors import Conflict, TaskNotFound


async def main(directory: Path) -> None:
    """Two nodes inside this program, one file, and a look through the other node's socket."""
    (directory / "model.bin").write_bytes(b"weights " * 100_000)

    async with (
        open_node(directory / "a", name="a", listen="127.0.0.1:0") as a,
        open_node(directory / "b", name="b", join=(await get_listen_address(a),)) as b,
    ):
        imported = await a.import_file(directory / "model.bin", "model", "v1")
        print("imported", imported.size, "bytes as", imported.digest)

        status = await b.stat("model", "v1")
        print("b sees it on", [holder.name for holder in status.holders])

        exported = await b.export("model", directory / "copy.bin", "v1")
        print("b fetched it from", exported.bytes_by_source)
        print("a range of it:", await b.read("model", "v1", offset=8, count=7))

        try:
            await b.import_bytes(b"something else", "model", "v1")
        except Conflict as error:
            print("refused:", error.message)

        await b.delete("model", "v1")
        try:
            await a.stat("model", "v1")
        except TaskNotFound:
            print("gone everywhere")


async def get_listen_address(cache: AsyncCache) -> str:
    """Where the cache's own node listens: another node joins there."""
    (member,) = await cache.members()
    return member.address


def use_background_node() -> None:
    """The same verbs, synchronous, on a node that runs as a process of its own."""
    cache = Cache()  # starts a lone node if none runs
    name = cache.import_bytes(b"hello").cid
    with cache.open(name) as file:
        print(file.read())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        trio.run(main, Path(temporary))
