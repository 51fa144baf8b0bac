"""Names that can move: a path, a key of a bucket, a tag of an image.

A name is a small task whose content is a `Value` in JSON. The value says which content belongs to
the name. So a copy or a new name for the same content costs no bytes. Readers get the old value or
the new one, never neither (`import --replace`).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated, TypeVar

import msgspec
import trio

from gossipcache.errors import (
    Busy,
    Conflict,
    GossipcacheError,
    IntegrityError,
    NodeUnreachable,
    PreconditionFailed,
    TaskNotFound,
    TimedOut,
)
from gossipcache.gateway.objects.batcher import Small
from gossipcache.gateway.objects.gc import Room
from gossipcache.httpd.exchange import decode_json
from gossipcache.model.ids import NodeId, derive_task_id, encode_task_name
from gossipcache.model.results import ClusterTask
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.content.fetch import find_local, read_record
from gossipcache.node.node import Node
from gossipcache.requests import DeleteRequest, FetchRequest, ImportRequest, TaskQuery
from gossipcache.system.concurrency import run_with_background

R = TypeVar("R")

MAX_VALUE_BYTES = 2**21
"""Enough for the 10,000 parts that an object of S3 can have."""
MAX_TIME = 253_402_300_799
"""The end of the year 9999. Later times have no text."""
OCTETS = "application/octet-stream"
PATIENCE_S = 3.0
"""A client waits so long before its node asks whether the holders still answer."""
_LAST = "\U0010ffff"
"""The character that comes after all others."""


class Content(msgspec.Struct, frozen=True):
    """Content under its `sha256:` cid."""

    digest: Annotated[str, msgspec.Meta(pattern="^sha256:[0-9a-f]{64}$")]
    size: Annotated[int, msgspec.Meta(ge=0)]


class Value(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """What stands under a name."""

    digest: Annotated[str, msgspec.Meta(pattern="^(sha256:[0-9a-f]{64})?$")]
    """`sha256:…` of the content; of content in `parts`: anything that differs with it. Empty: the
    name has no content."""
    size: Annotated[int, msgspec.Meta(ge=0)]
    modified_at: Annotated[float, msgspec.Meta(ge=0, le=MAX_TIME)]
    """In seconds since 1970."""
    type: str = OCTETS
    """The media type."""
    metadata: dict[str, str] = {}
    """What a dialect keeps with it, such as the headers `x-amz-meta-…`."""
    parts: tuple[Content, ...] = ()
    """The parts in order, if the content did not come in one. Their bytes are never copied."""

    @property
    def contents(self) -> tuple[Content, ...]:
        """All content of the name, in order."""
        return self.parts or (Content(self.digest, self.size),)

    @property
    def etag(self) -> str:
        """As in HTTP. Tools take 32 hex digits for an MD5, and compare it; so it has a dash."""
        return f'"{self.digest.rpartition(":")[2][:32]}-{len(self.contents)}"'


@dataclass(frozen=True)
class Standing:
    """The value that stands under a name, and the digest of its JSON."""

    value: Value
    version: str


@dataclass(frozen=True)
class Entry:
    """A name in a list, or all names with a common beginning."""

    cid: str
    tag: str = ""
    value: Value | None = None
    """None: `cid` is a common beginning, with the delimiter at its end."""


class Names:
    """The names of the gateways. `copies`: how many nodes should have each."""

    def __init__(self, node: Node, room: Room, small: Small, copies: int) -> None:
        self._node = node
        self._room = room
        self._small = small
        self._copies = copies

    async def find(
        self, cid: str, tag: str = "", publisher: NodeId | None = None
    ) -> Standing | None:
        """Return the name's current value, or None if it has none by this `publisher`."""
        query, version = TaskQuery(cid, tag, publisher=publisher.hex() if publisher else None), 0
        while True:
            if small := await self._small.read(query):
                return Standing(_value(small[0], cid), small[1])
            try:
                async with self._node.open_reader(query) as reader:
                    read = partial(reader.read, 0, MAX_VALUE_BYTES)
                    data = await unless_gone(self._node, query, read)
            except (Conflict, IntegrityError, TaskNotFound) as error:
                record = self._node.services.records.get_cached(derive_task_id(cid, tag))
                if record is not None and record.manifest is not None and record.version > version:
                    version = record.version  # Other content may have taken its place meanwhile.
                elif isinstance(error, TaskNotFound):
                    return None
                else:
                    raise
            else:
                return Standing(_value(data, cid), reader.digest)

    async def find_trusted(self, cid: str, tag: str = "") -> Standing | None:
        """Return the name's value if this node or a scheduler has published it, or else None."""
        publisher = await self.find_publisher(cid, tag)
        while publisher is not None and self.is_trusted(publisher):
            if (found := await self.find(cid, tag, publisher)) is not None:
                return found
            previous, publisher = publisher, await self.find_publisher(cid, tag)
            if publisher == previous:
                break
        return None

    async def find_publisher(
        self, cid: str, tag: str = "", *, wait_for_ring: bool = False
    ) -> NodeId | None:
        """Return the node that has published a name, without fetching its value.

        While the ring changes, a name can be missing for a few seconds; `wait_for_ring` waits
        for it to stabilize. Raise `TimedOut` if no quorum responds and this node has no copy.
        """
        encode_task_name(cid, tag)
        services, query = self._node.services, TaskQuery(cid, tag)
        stored = find_local(services, query)
        timeout_s = LOOKUP_TIMEOUT_S if stored is None else PATIENCE_S
        try:
            if wait_for_ring:
                record = await read_record(services, query, timeout_s)
            else:
                record = await services.records.read(derive_task_id(cid, tag), timeout_s=timeout_s)
        except TimedOut:
            if stored is None:
                raise
            record = None
        if record is None:
            return None if stored is None else stored.signed.publisher
        return None if record.manifest is None else record.manifest.publisher

    def is_trusted(self, publisher: NodeId) -> bool:
        """Return whether `publisher` is this node or a scheduler."""
        services = self._node.services
        return publisher == services.node_id or services.policy.trust.is_scheduler(publisher)

    async def get(self, cid: str, tag: str = "") -> Value:
        """The same. Raises `TaskNotFound` if there is nothing."""
        found = await self.find(cid, tag)
        if found is None:
            raise TaskNotFound(f"cannot find {cid.partition('/')[2]!r} {tag}".rstrip())
        return found.value

    async def put(
        self, cid: str, value: Value, tag: str = "", *, instead_of: str | None = None
    ) -> str:
        """Puts `value` in place of what stands there, and returns its version. `instead_of`: only
        in place of that version (`Standing.version`), or if it is "none", only if nothing stands
        there. Raises `PreconditionFailed` otherwise, and `TaskNotFound` if the content has gone."""
        digests = [content.digest for content in value.contents if content.size]
        await self._room.note_need(digests, derive_task_id(cid, tag))
        request = ImportRequest(
            None, cid, tag, copies=self._copies, replace=True, if_digest=instead_of
        )
        try:
            data = msgspec.json.encode(value)
            return (await self._small.write(request, data)).digest
        except Conflict as error:
            if instead_of is None:
                raise
            raise PreconditionFailed(error.message, "read it again") from error

    async def delete(self, cid: str, tag: str = "", *, version: str | None = None) -> bool:
        """Deletes the name, and not its content, which other names can have too. False: nothing
        stood there, or not this `version`."""
        try:
            await self._node.delete(DeleteRequest(TaskQuery(cid, tag, version)))
        except TaskNotFound:
            return False
        return True

    async def any(self, prefix: str) -> bool:
        """Whether the cid of any name begins with `prefix`. Reads no value. Raises `Busy`."""
        page = await self._node.list_cluster_tasks(prefix)
        if page.silent and not page.tasks:
            raise Busy("cannot list all names: too few schedulers responded")
        return bool(page.tasks)

    async def entries(
        self, prefix: str, *, after: str = "", delimiter: str = ""
    ) -> AsyncGenerator[Entry, None]:
        """All names whose cid begins with `prefix` and comes after `after`, by cid and tag. Raises
        `Busy` or `NodeUnreachable` if the list would not be complete: tools delete copies of files
        that they miss in it.

        Names that have a `delimiter` behind the prefix are one entry together, up to the
        delimiter. They are skipped, so a list of a folder does not read what is in its folders."""
        is_group = bool(delimiter) and len(after) > len(prefix) and after.endswith(delimiter)
        place: tuple[str, str] | None = None
        if after:
            place = (after + _LAST, "") if is_group else (after, _LAST)
        group = after if is_group else ""
        while True:
            page = await self._node.list_cluster_tasks(prefix, place)
            if page.silent:
                raise Busy("cannot list all names: too few schedulers responded")
            rows: list[ClusterTask | str] = []
            for task in page.tasks:
                if group and task.cid.startswith(group):
                    continue
                end = task.cid.find(delimiter, len(prefix)) if delimiter else -1
                group = task.cid[: end + len(delimiter)] if end >= 0 else ""
                rows.append(group or task)
            values = await self._values([row for row in rows if not isinstance(row, str)])
            for row in rows:
                if isinstance(row, str):
                    yield Entry(row)
                elif (value := values.get((row.cid, row.tag))) is not None:
                    yield Entry(row.cid, row.tag, value)
            if page.next is None:
                return
            place = max(page.next, (group + _LAST, "")) if group else page.next

    async def _values(self, tasks: list[ClusterTask]) -> dict[tuple[str, str], Value]:
        """The values of a page of names. Leaves out tasks that are no names of a gateway, or have
        just gone."""
        if not tasks:
            return {}
        asked = [FetchRequest(TaskQuery(task.cid, task.tag)) for task in tasks]
        small = await self._node.export_inline(list(enumerate(asked)))
        values: dict[tuple[str, str], Value] = {}
        for number, task in enumerate(tasks):
            with suppress(Conflict, TaskNotFound):
                values[task.cid, task.tag] = (
                    _value(small[number][0], task.cid)
                    if number in small
                    else await self.get(task.cid, task.tag)
                )
        return values


def _value(data: bytes, cid: str) -> Value:
    try:
        return decode_json(data, Value)
    except msgspec.DecodeError as error:
        raise Conflict(
            f"{cid!r} was not written by a gateway", f"run 'gossipcache export {cid}' to read it"
        ) from error


async def unless_gone(node: Node, task: TaskQuery, work: Callable[[], Awaitable[R]]) -> R:
    """Runs `work`, which gets a task from other nodes. Raises `NodeUnreachable` within ten seconds
    if none of its holders answers. (`export` waits longer, in case one comes back.)"""
    gone: NodeUnreachable | None = None

    async def look() -> None:
        nonlocal gone
        await trio.sleep(PATIENCE_S)
        with suppress(GossipcacheError):  # No answer in time, for example, says nothing of them.
            try:
                await node.stat(task)
            except NodeUnreachable as error:
                gone = error
                scope.cancel()

    with trio.CancelScope() as scope:
        return await run_with_background(look, work)
    assert gone is not None
    raise gone
