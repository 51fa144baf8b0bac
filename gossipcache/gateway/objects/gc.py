"""Room in the store for names that move.

The last copies of content are never evicted. A key that moves every minute would fill the store. So
the content of names says which tasks need it (`Manifest.needed_by`). This module deletes what none
of them names any more, when room is needed. If that is not enough, results of builds go too, since
a build makes them again.

Content that was also imported by hand stays. So does content if it is not known whether something
needs it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial

import trio

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.errors import Busy, Conflict, GossipcacheError, TaskNotFound
from gossipcache.model.ids import TaskId, derive_task_id
from gossipcache.node.commands.delete import delete
from gossipcache.node.content.eviction import make_room
from gossipcache.node.node import Node
from gossipcache.protocol.manifest import MAX_REFERRERS, renew_manifest
from gossipcache.requests import DeleteRequest, FetchRequest, TaskQuery
from gossipcache.system.concurrency import for_each_concurrent, result_or_error

UNNAMED_S = 3600.0
"""New content is safe for this long, since its name may be about to be written."""
MAX_NAMING_BYTES = 16 * 2**20
"""Larger content is not searched for names. What it may need stays."""
NAMING_S = 2.0
"""What may be needed by content that does not come within this time stays too."""
MAX_DEPTH = 4
"""A tag needs an index, an index a manifest, and a manifest the layers."""
WRITE_S = 30.0
DELETE_S = 2.0
NOTED_AT_ONCE = 32
SPARE = 32
"""This part of the store is freed too, so that not every put has to look for room."""
MAX_SPARE_S = 1.0
"""A put does not wait longer for that: results of builds are many and small."""
LOOKED_AT = 64
"""So many records are read at once."""
BUILD_FOLDERS = frozenset({"ac", "cas", "ccache"})
"""Below `/cache/`, Bazel and ccache keep results of builds in folders with these names."""
BUILD_CONTENT = derive_task_id("cache/cas", "")
"""Needs the content that Bazel puts by its digest. No name is written for it."""


class Room:
    """Knows and deletes what no name needs."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._freeing = trio.Lock()

    async def note_need(self, digests: Iterable[str], needer: TaskId) -> None:
        """Notes that the content of the task `needer` names this content, or will do so in a
        moment. Raises `TaskNotFound` if some of it was deleted, and `Busy`."""
        failures: list[GossipcacheError] = []

        async def note(digest: str) -> None:
            noted = await result_or_error(partial(self._note_one, digest, needer))
            if isinstance(noted, GossipcacheError):
                failures.append(noted)

        await for_each_concurrent(dict.fromkeys(digests), note, limit=NOTED_AT_ONCE)
        if failures:
            raise failures[0]

    async def _note_one(self, digest: str, needer: TaskId) -> None:
        services, task_id = self._node.services, derive_task_id(digest, "")
        stored = services.store.find(task_id)
        if stored is not None and _knows(stored.signed.manifest.needed_by, needer):
            return
        async with services.publish_lock(task_id):  # Many names can get the same content at once.
            for _ in range(MAX_REFERRERS):  # So many other nodes can be faster.
                found = await services.records.read_many([task_id])
                if not found:
                    raise Busy("too few schedulers responded", "try again")
                record = found[task_id]
                if record is None or record.manifest is None:
                    raise TaskNotFound(f"{digest} is no longer in the cache", "upload it again")
                known = record.manifest
                renewed = renew_manifest(
                    known, known.manifest.expires_at, 1, services.identity, needed_by=(needer,)
                )
                if renewed is known:
                    return
                with suppress(Conflict):
                    await services.records.renew(renewed, WRITE_S)
                    return
        raise Busy("too many concurrent writes of the same content", "try again")

    async def expect_name(self, digest: str, needed_by: tuple[bytes, ...] = ()) -> None:
        """Keeps content that is here already for as long as new content. For a client that has
        sent the content again, or need not send it, and will soon write a name for it.
        `needed_by`: this name, if it is known."""
        services, task_id = self._node.services, derive_task_id(digest, "")
        async with services.publish_lock(task_id):
            record = (await services.records.read_many([task_id])).get(task_id)
            if record is None or record.manifest is None:
                return
            known, age_s = record.manifest, services.records.clock.now() - record.version / 1000
            if known.manifest.needed_by is None or (
                not known.manifest.needed_by and age_s < UNNAMED_S / 2
            ):
                return
            # `is_needed` waits only for names that are older than the record. The name can be
            # younger, and have other content. So the record gets a new version in any case.
            again = renew_manifest(
                known,
                known.manifest.expires_at,
                1,
                services.identity,
                needed_by,
                force=True,
            )
            with suppress(Conflict):  # Others have changed the record, which is as good.
                await services.records.renew(again, WRITE_S)

    async def evict_for_read(self, digest: str, size: int) -> None:
        """Free space to download content that is not stored yet, keeping all build results."""
        if self._node.services.store.find(derive_task_id(digest, "")) is None:
            await self.make(size, is_read=True)

    async def make(self, size: int, *, is_read: bool = False) -> None:
        """Delete unreferenced content, least recently used first, until `size` more bytes fit.

        Nothing is deleted for content that could never fit. Build results are deleted last, and
        not at all if `is_read`, because they may be last copies.
        """
        services = self._node.services
        store, trust = services.store, services.policy.trust
        free_bytes = await services.env.workers.run(store.budget.free_bytes)
        # The disk may fill up before the quota does. `min_free` is ignored because it must not
        # cost a last copy.
        unusable_bytes = max(0, -store.excess_bytes() - free_bytes)
        capacity_bytes = store.quota_bytes - unusable_bytes

        def has_space(size_bytes: int) -> bool:
            return store.excess_bytes(size_bytes + unusable_bytes) <= 0

        if has_space(size) or size > capacity_bytes:
            return

        def for_names() -> list[TaskId]:
            in_use = store.files.in_use()
            return [
                task.task_id
                for task in sorted(store.tasks(), key=lambda task: (task.last_use, task.task_id))
                if task.signed.manifest.needed_by is not None
                and task.task_id not in in_use
                and trust.may_write(services.node_id, task.signed.publisher)
            ]

        async with self._freeing:
            held = await services.env.workers.run(for_names)
            spare = capacity_bytes // SPARE
            await self._free(held, lambda: has_space(size + spare))
            await make_room(services, size)  # Evicts what other nodes have too.
            if is_read or has_space(size):
                return
            spare_until = trio.current_time() + MAX_SPARE_S

            def is_enough() -> bool:
                is_late = trio.current_time() >= spare_until
                return has_space(size if is_late else size + spare)

            await self._free(held, is_enough, of_builds=True)

    async def _free(
        self, held: list[TaskId], is_enough: Callable[[], bool], *, of_builds: bool = False
    ) -> None:
        """Deletes unneeded content. `of_builds`: also what only builds need, with its names."""
        records = self._node.services.records
        for at in range(0, len(held), LOOKED_AT):
            found = (await records.read_many(held[at : at + LOOKED_AT])).values()
            present = [one for one in found if one is not None and one.manifest is not None]
            named = await self._named(present, by_builds=not of_builds)
            for record in present:
                if is_enough():
                    return
                if record in named or await self.is_needed(record, by_builds=not of_builds):
                    continue
                needers = _needers(record) if of_builds else []
                for name in (await records.read_many(needers)).values():
                    if name is not None and _is_of_build(name):
                        await self._delete(name)
                await self._delete(record)

    async def _named(self, contents: list[TaskRecord], *, by_builds: bool) -> list[TaskRecord]:
        """Those of these contents that certainly have a name. The names are read together: a store
        can have very many, and one by one they take ten times as long. `by_builds`: see
        `is_needed`."""
        needers = list(dict.fromkeys(one for content in contents for one in _needers(content)))
        standing = await self._node.services.records.read_many(needers) if needers else {}
        names = [
            name.manifest.manifest
            for name in standing.values()
            if name is not None and name.manifest is not None
            if name.manifest.manifest.needed_by is None and (by_builds or not _is_of_build(name))
        ]
        asked = [FetchRequest(TaskQuery(name.cid, name.tag)) for name in names]
        texts: dict[bytes, bytes] = {}
        with trio.move_on_after(NAMING_S):
            small = await self._node.export_inline(list(enumerate(asked)))
            texts = {names[number].task_id: text for number, (text, _) in small.items()}
        return [
            content
            for content in contents
            if content.manifest is not None
            for cid in [content.manifest.manifest.cid.encode()]
            if any(cid in texts.get(needer, b"") for needer in _needers(content))
        ]

    async def release(self, digest: str) -> bool:
        """Deletes content because a user asks for it, unless it is needed. Returns whether it was
        deleted. Raises `TaskNotFound`."""
        task_id = derive_task_id(digest, "")
        record = (await self._node.services.records.read_many([task_id])).get(task_id)
        if record is None or record.manifest is None:
            raise TaskNotFound(f"cannot find {digest}")
        if await self.is_needed(record, unnamed_s=-math.inf):
            return False
        await self._delete(record)
        return True

    async def _delete(self, record: TaskRecord) -> None:
        assert record.manifest is not None
        manifest = record.manifest.manifest
        task = TaskQuery(manifest.cid, manifest.tag)
        try:
            # With the version, this fails if the content is needed again by now: `expect_name` and
            # `note_need` change the record.
            request = DeleteRequest(task, timeout_s=DELETE_S)
            await delete(self._node.services, request, record.version)
            self._node.metrics.count("gateway_blobs_collected")
        except GossipcacheError:  # For example, only its publisher may delete it.
            self._node.metrics.count("gateway_gc_failures")

    async def is_needed(
        self,
        record: TaskRecord,
        unnamed_s: float = UNNAMED_S,
        depth: int = MAX_DEPTH,
        *,
        by_builds: bool = True,
    ) -> bool:
        """Whether the content of this record may be needed. `unnamed_s`: how long content is needed
        without a name. `by_builds`: whether the names of builds count."""
        services = self._node.services
        if record.manifest is None:
            return False
        manifest = record.manifest.manifest
        if manifest.needed_by is None or not depth:
            return True
        needers = _needers(record)
        found = await services.records.read_many(needers) if needers else {}
        if len(found) < len(needers):
            return True  # Too few schedulers answer to know.
        may_be_named_soon = not needers
        for needer in needers:
            standing = found[needer]
            if needer == BUILD_CONTENT and by_builds:
                return True
            is_build = needer == BUILD_CONTENT or (standing is not None and _is_of_build(standing))
            if is_build and not by_builds:
                continue
            if standing is None or standing.version <= record.version:
                may_be_named_soon = True
            if (
                standing is not None
                and await self._names(standing, manifest.cid)
                and await self.is_needed(standing, unnamed_s, depth - 1)
            ):
                return True
        age_s = services.records.clock.confirmed_time() - record.version / 1000
        return may_be_named_soon and age_s < unnamed_s

    async def _names(self, record: TaskRecord, cid: str) -> bool:
        """Whether the content of this record names `cid`. True if that cannot be known now."""
        if record.manifest is None:
            return False
        manifest = record.manifest.manifest
        if manifest.size > MAX_NAMING_BYTES:
            return True
        with trio.move_on_after(NAMING_S):
            try:
                async with self._node.open_reader(TaskQuery(manifest.cid, manifest.tag)) as reader:
                    return cid.encode() in await reader.read(0, manifest.size)
            except TaskNotFound:
                return False
            except GossipcacheError:
                return True
        return True


def _needers(record: TaskRecord) -> list[TaskId]:
    needed_by = None if record.manifest is None else record.manifest.manifest.needed_by
    return [TaskId(needer) for needer in needed_by or ()]


def _is_of_build(name: TaskRecord) -> bool:
    """Whether a build has put what stands under this name."""
    if name.manifest is None:
        return False
    path = name.manifest.manifest.cid.split("/")
    return path[0] == "cache" and not BUILD_FOLDERS.isdisjoint(path[1:-1])


def _knows(needed_by: tuple[bytes, ...] | None, needer: TaskId) -> bool:
    return needed_by is None or needer in needed_by
