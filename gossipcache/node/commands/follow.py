"""`follow`: this node always keeps the newest content of some tasks.

For each of these tasks, a loop waits for the next version, as `watch` does, and fetches the
content. So a new version reaches all followers at once, and they share the pieces among them. A
node that was away gets the newest version when it is back.

Until the newest content is complete here, the content before it stays (`evicting.set_aside`). Then
`export --local` gives this.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

import trio

from gossipcache.errors import Busy, GossipcacheError, NotPermitted, normalize_error
from gossipcache.model.ids import TaskId, task_id_of
from gossipcache.model.results import FollowedTask
from gossipcache.node.commands.stat import next_version
from gossipcache.node.content.eviction import drop_earlier
from gossipcache.node.content.fetch import fetch
from gossipcache.node.context import Services, not_found
from gossipcache.requests import TaskQuery
from gossipcache.system.concurrency import supervise
from gossipcache.system.filesystem import write_file_atomically

FILE_NAME = "followed.json"
MAX_FOLLOWED = 1000
"""Each one keeps a request open at two schedulers."""
REVIEW_INTERVAL_S = 60.0
"""After this time the loop looks whether this node still has the newest content."""
RECORD_TIMEOUT_S = 10.0
FIRST_PAUSE_S, MAX_PAUSE_S = 1.0, 60.0
"""After a failure, the content is tried again after this time, or when there is a later version."""
_MAX_FILE_BYTES = 4 * 2**20

_log = logging.getLogger(__name__)


@dataclass(eq=False)
class _Followed:
    cid: str
    tag: str
    state: str = "waiting"
    digest: str = ""
    cause: str = ""
    """All three as in `FollowedTask`."""
    version: int = 0
    """The last version of the record that the loop has seen."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled when the task is not followed any more."""

    @property
    def task_id(self) -> TaskId:
        return task_id_of(self.cid, self.tag)


class Following:
    """The followed tasks. Their names stand in a file, so that they outlast a restart."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._path = services.config.home / FILE_NAME
        self._all: dict[TaskId, _Followed] = {}
        self._changing = trio.Lock()
        self._news = trio.Event()
        """Set when a task was added."""

    async def load(self) -> None:
        """Reads the names of the last run. Goes on without them if the file is damaged."""
        try:
            self._take(await self._services.env.workers.run(self._read))
        except (OSError, ValueError, KeyError, TypeError) as error:
            _log.warning("cannot read which tasks to follow in %s (%s)", self._path, error)

    async def run(self) -> None:
        """Keeps the newest content of all followed tasks, until cancelled."""
        running: tuple[_Followed, ...] = ()
        async with trio.open_nursery() as nursery:
            while True:
                self._news = trio.Event()
                for one in self._all.values():
                    if one not in running:
                        nursery.start_soon(self._follow, one)
                running = tuple(self._all.values())
                await self._news.wait()

    async def follow(self, task: TaskQuery) -> FollowedTask:
        """Keeps the newest content of a task from now on, also after a restart. The task need not
        exist yet. Raises `NotPermitted` if there are too many, `NoSpace`."""
        one = _Followed(task.cid, task.tag)
        async with self._changing:
            if one.task_id not in self._all:
                if len(self._all) >= MAX_FOLLOWED:
                    raise NotPermitted(
                        f"this node follows {MAX_FOLLOWED} tasks already",
                        "end one by `gossipcache unfollow`; `gossipcache follow --list` shows them",
                    )
                await self._write((*self._all.values(), one))
                self._take([one])
        return self._described(self._all[one.task_id])

    async def unfollow(self, task: TaskQuery) -> None:
        """Ends `follow`. The content stays until its room is needed. Raises `TaskNotFound` if this
        node does not follow the task."""
        task_id = task_id_of(task.cid, task.tag)
        async with self._changing:
            if task_id not in self._all:
                hint = "`gossipcache follow --list` shows what it follows"
                raise not_found(task, "this node does not follow it", hint)
            await self._write(one for key, one in self._all.items() if key != task_id)
            self._all.pop(task_id).scope.cancel()
            self._services.followed.discard(task_id)

    def tasks(self) -> tuple[FollowedTask, ...]:
        """The followed tasks, by cid and tag."""
        found = map(self._described, self._all.values())
        return tuple(sorted(found, key=lambda one: (one.cid, one.tag)))

    def _described(self, one: _Followed) -> FollowedTask:
        if one.state == "complete" and self._services.store.find(one.task_id) is None:
            return FollowedTask(one.cid, one.tag, "waiting", "")  # It was deleted a moment ago.
        return FollowedTask(one.cid, one.tag, one.state, one.digest, one.cause)

    # The file

    def _take(self, added: Iterable[_Followed]) -> None:
        self._all |= {one.task_id: one for one in added}
        self._services.followed.update(self._all)
        self._news.set()

    def _read(self) -> list[_Followed]:
        disk = self._services.env.disk
        if disk.stat(self._path) is None:
            return []
        with closing(disk.open(self._path, "read")) as file:
            fields = json.loads(file.read_at(0, _MAX_FILE_BYTES))
        return [_Followed(str(one["cid"]), str(one["tag"])) for one in fields["tasks"]]

    async def _write(self, tasks: Iterable[_Followed]) -> None:
        names = [{"cid": one.cid, "tag": one.tag} for one in tasks]
        data = json.dumps({"tasks": names}, indent=1).encode() + b"\n"
        services = self._services
        await services.env.workers.run(
            partial(write_file_atomically, services.env.disk, self._path, data)
        )

    # The content

    async def _follow(self, one: _Followed) -> None:
        with one.scope:
            keep = partial(self._keep_newest, one)
            await supervise(self._services.metrics, "following a task", keep)

    async def _keep_newest(self, one: _Followed) -> None:
        task, pause_s = TaskQuery(one.cid, one.tag), FIRST_PAUSE_S
        while True:
            try:
                await self._get_newest(one)
                pause_s, wait_s = FIRST_PAUSE_S, REVIEW_INTERVAL_S
            except (GossipcacheError, OSError) as error:
                one.state, one.cause = "missing", normalize_error(error).message
                pause_s, wait_s = min(2 * pause_s, MAX_PAUSE_S), pause_s
            await next_version(self._services, task, one.version, wait_s)

    async def _get_newest(self, one: _Followed) -> None:
        services = self._services
        record = await services.records.read(one.task_id, timeout_s=RECORD_TIMEOUT_S)
        standing = None if record is None else record.manifest
        one.version = 0 if record is None else record.version
        one.digest = "" if standing is None else standing.manifest.digest
        one.state, one.cause = "waiting" if standing is None else "fetching", ""
        if standing is None:
            return
        stored = services.store.find(one.task_id)
        if stored is None or not stored.complete or stored.manifest_name != standing.name:
            if services.draining.locked():
                raise Busy("the node is being drained")
            if await services.downloads.other_ended(standing):
                return await self._get_newest(one)
            await fetch(services, standing)
            stored = services.store.find(one.task_id)
        if stored is not None and stored.manifest_name == standing.name:
            await drop_earlier(services, one.task_id)
            one.state = "complete"
