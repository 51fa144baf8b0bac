"""The most recent export failure of each task, which `diagnose` reports."""

from collections.abc import Iterator
from contextlib import contextmanager

from cachetools import LRUCache

from gossipcache.errors import GossipcacheError, normalize_error
from gossipcache.model.ids import TaskId
from gossipcache.model.results import FailedExport
from gossipcache.requests import TaskQuery
from gossipcache.system.env import Env

MAX_RECORDED_EXPORT_FAILURES = 1000


class ExportFailures:
    """A bounded log of failed exports, which drops the least recently used first."""

    def __init__(self, env: Env) -> None:
        self._env = env
        self._failures: LRUCache[TaskId, FailedExport] = LRUCache(MAX_RECORDED_EXPORT_FAILURES)

    def get(self, task_id: TaskId) -> FailedExport | None:
        return self._failures.get(task_id)

    @contextmanager
    def record(self, query: TaskQuery) -> Iterator[None]:
        """Record any error raised in the block. If there is none, clear the previous one."""
        failures, task_id = self._failures, query.task_id
        try:
            yield
        except (GossipcacheError, OSError) as error:
            typed = normalize_error(error)
            at = int(self._env.wall_time())
            failures[task_id] = FailedExport(at, typed.code, typed.message, typed.hint)
            raise
        failures.pop(task_id, None)
