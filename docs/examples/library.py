"""A tour of the library. Run it with `python docs/examples/library.py`."""

import tempfile
from pathlib import Path

import trio

from gossipcache import AsyncCache, Cache, StatResult, open_node
from gossipcache.errors import Conflict, EntryNotFound


async def main(directory: Path) -> None:
    """Start two nodes in this process, import a file on one and export it on the other."""
    (directory / "model.bin").write_bytes(b"weights " * 100_000)

    async with (
        open_node(directory / "a", name="a", listen="127.0.0.1:0") as a,
        open_node(directory / "b", name="b", join=(await get_listen_address(a),)) as b,
    ):
        imported = await a.import_file(directory / "model.bin", "model", "v1")
        print("imported", imported.size, "bytes as", imported.digest)

        status = await b.stat("model", "v1")
        assert isinstance(status, StatResult)  # A folder gives a FolderStatResult.
        print("b sees it on", [holder.name for holder in status.holders])

        exported = await b.export("model", directory / "copy.bin", "v1")
        print("b fetched it from", [source.name for source in exported.sources])
        print("a byte range:", await b.read("model", "v1", offset=8, count=7))

        try:
            await b.import_bytes(b"something else", "model", "v1")
        except Conflict as error:
            print("refused:", error.message)

        await b.delete("model", "v1")
        try:
            await a.stat("model", "v1")
        except EntryNotFound:
            print("gone everywhere")


async def get_listen_address(cache: AsyncCache) -> str:
    """Return the address of a node that is still the only member of its cluster."""
    (member,) = await cache.members()
    return member.address


def use_background_node() -> None:
    """Use the synchronous API, with a node that runs in its own process."""
    cache = Cache()  # Starts a standalone node if none is running.
    name = cache.import_bytes(b"hello", by_digest=True).name
    with cache.open(name) as file:
        print(file.read())


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        trio.run(main, Path(temporary))
