"""The node's lister, as the token of a WebDAV or S3 client may see it."""

from collections.abc import AsyncGenerator
from contextlib import aclosing

from gossipcache.errors import Conflict, NotPermitted
from gossipcache.gateway.auth import current_token
from gossipcache.gateway.objects import ObjectStore, check_name, format_etag, is_permitted
from gossipcache.gateway.paths import PathInfo
from gossipcache.model.results import ListedPath
from gossipcache.node.commands.lister import Lister, PathMerge, has_path, is_encodable
from gossipcache.requests import TaskQuery


class PathLister:
    """Lists the paths without a tag completely, or fails."""

    def __init__(self, objects: ObjectStore) -> None:
        self._objects = objects
        self._lister = Lister(objects)

    async def check_listable(self, prefix: str) -> None:
        """Raise `NotPermitted` if the token may see only some paths that start with `prefix`.

        A sync tool would delete its copies of the others.
        """
        check_name(prefix)
        granted = current_token.get().prefix.removesuffix("/")
        if not granted:
            return
        resolver = self._objects.node.services.resolver
        if await resolver.find_directory(TaskQuery(granted), lambda name: not is_permitted(name)):
            raise NotPermitted(
                f"cannot list {prefix!r}: it is part of an imported directory, and the token is"
                " confined to that part",
                "use a token for the whole directory",
            )

    async def has_folder(self, name: str) -> bool:
        """Return whether `name` is the root, a directory, or a folder with a marker or an entry."""
        if not name or await self._objects.find(TaskQuery(f"{name}/")) is not None:
            return True
        return await self.has_entries(f"{name}/", has_directories=True)

    async def has_entries(self, prefix: str, *, has_directories: bool = False) -> bool:
        """Return whether any path starts with `prefix`."""
        # A single task is proof, even if some schedulers did not respond.
        page = await self._objects.list_available(prefix)
        if any(has_path(task) and not task.tag for task in page.entries):
            return True
        entries = self.iter_entries(prefix, delimiter="/", has_directories=has_directories)
        async with aclosing(entries):
            return await anext(entries, None) is not None

    async def iter_entries(
        self,
        prefix: str,
        *,
        after: str = "",
        delimiter: str = "",
        directory_digest: str = "",
        has_directories: bool = False,
    ) -> AsyncGenerator[PathInfo]:
        """Translate `Lister.iter_paths`. Raises `Conflict` if a path cannot be represented."""
        merge = PathMerge(prefix, after=after, delimiter=delimiter, has_directories=has_directories)
        async with aclosing(self._lister.iter_paths(merge, directory_digest)) as items:
            async for item in items:
                yield _describe_path(item)  # noqa: ASYNC119 (no cancel scope is open)


def _describe_path(item: ListedPath) -> PathInfo:
    if not is_encodable(item.path):
        raise Conflict(
            f"cannot list {item.path!a}: the name is not valid UTF-8",
            "rename the file and import its directory again, or export the directory instead",
        )
    etag = format_etag(item.digest, item.etag) if item.kind == "file" else ""
    return PathInfo(
        item.path, item.created_at, item.size, etag, directory_digest=item.directory_digest
    )
