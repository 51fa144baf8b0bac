"""Play every short history of a directory, and judge each `delete` in it (promise 2).

A history is one of `STARTS`, then up to `MAX_STEPS` of `STEPS`, and then an update of the model.
To save time, no step follows itself, and a history has at most one export that is killed.

- `delete` must refuse to remove a directory of the start, or any file of a start that is unrelated
  to the first export. It must refuse to remove a directory that the user has added, unless that
  followed an export of this name.
- It must remove what exports have written, and the files of a copy that was made by hand, if the
  output has a name in common with the content or was last exported under this name.
- Otherwise it may do either.

An export that is killed during its final sync counts like any other. One that is killed as soon as
its files are in place protects as much, but vouches for nothing, so `delete` may then refuse.
"""

from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from gossipcache import Cache
from gossipcache.client.commands.export.output_cache import OutputStatCache
from gossipcache.errors import UsageError
from gossipcache.files.tree_update import TreeUpdate
from tests.embedded import EmbeddedDaemon
from tests.promises.export_jobs import read_files, write_files


@dataclass(frozen=True)
class Content:
    name: str
    tag: str
    paths: set[str]


OLD_MODEL = Content("model", "old", {"config", "shard-1-of-1", "onnx/graph"})
NEW_MODEL = Content("model", "new", {"config", "shard-1-of-2", "tokenizer/vocab"})
CHECKPOINT = Content("step-100", "", {"config", "step-100/state"})
DATASET = Content("dataset", "", {"labels", "data/train"})
RESULT = "results/thesis"
MAX_STEPS = 3

STARTS: dict[str, set[str]] = {
    "nothing": set(),
    "copy-by-hand": {"config", "old-shard"},
    "folder-of-directories": {"llama/config", "whisper/weights"},
    "folder-of-files": {"llama.gguf", "whisper.pt"},
    "project": {"config", ".git/HEAD", "src/train.py"},
}


def has_common_name(paths: set[str], others: set[str]) -> bool:
    top_names = {Path(path).parts[0] for path in paths}
    return any(Path(path).parts[0] in top_names for path in others)


class Killed(BaseException):
    """The process has died, so it saves nothing more."""


class History:
    """An output, and who has written each of its files."""

    def __init__(self, cache: Cache, output: Path, start: set[str]) -> None:
        self._cache = cache
        self._output = output
        self._start = start
        self._paths = set(start)
        self._protected = {path for path in start if "/" in path}
        self._names: list[str] = []
        """Those of the exports that have succeeded."""
        self._names_before_result: list[str] = []
        self._has_unrecorded_export = False
        self.is_redundant = False
        """Whether a `delete` has removed nothing. Another history omits that step, or its flag."""
        write_files(output, dict.fromkeys(start, b"mine"))

    def add_result(self) -> None:
        write_files(self._output, {RESULT: b"mine"})
        self._paths.add(RESULT)
        self._names_before_result = list(self._names)

    def export(self, content: Content, *, delete: bool) -> None:
        protected = self._protected
        if not self._names and not has_common_name(self._start, content.paths):
            protected = self._start
        lost = self._paths - content.paths if delete else set()
        try:
            self._cache.export(
                content.name, self._output, content.tag, overwrite=True, delete=delete
            )
        except UsageError:
            assert lost
            is_in_doubt = self._has_unrecorded_export or not self._is_related(content)
            assert lost & {*protected, RESULT} or is_in_doubt, "it has refused"
            self.is_redundant = True
        else:
            assert not lost & protected
            assert RESULT not in lost or content.name in self._names_before_result
            self._paths = (self._paths - lost) | content.paths
            self._protected = protected - content.paths
            self._names.append(content.name)
            self.is_redundant = delete and not lost
        assert set(read_files(self._output)) == self._paths

    def kill_export(self, content: Content, *, is_syncing: bool) -> None:
        """Export without `delete`, and die with all files in place."""
        export = self._cache.export

        def export_until_killed(*arguments: Any, **options: Any) -> None:
            with ExitStack() as stack:
                stack.enter_context(mock.patch.object(OutputStatCache, "save", side_effect=Killed))
                if not is_syncing:
                    stack.enter_context(mock.patch.object(TreeUpdate, "finish", side_effect=Killed))
                with pytest.raises(Killed):
                    export(*arguments, **options)

        with mock.patch.object(self._cache, "export", export_until_killed):
            self.export(content, delete=False)
        self._has_unrecorded_export = not is_syncing

    def _is_related(self, content: Content) -> bool:
        return has_common_name(self._paths, content.paths) or self._names[-1:] == [content.name]


STEPS = {
    "export model": partial(History.export, content=OLD_MODEL, delete=False),
    "export model --delete": partial(History.export, content=OLD_MODEL, delete=True),
    "export step-100": partial(History.export, content=CHECKPOINT, delete=False),
    "export step-100 --delete": partial(History.export, content=CHECKPOINT, delete=True),
    "export dataset": partial(History.export, content=DATASET, delete=False),
    "killed in sync": partial(History.kill_export, content=OLD_MODEL, is_syncing=True),
    "killed after renames": partial(History.kill_export, content=OLD_MODEL, is_syncing=False),
    "add a result": partial(History.add_result),
}
KILLS = {"killed in sync", "killed after renames"}


@pytest.mark.slow
@pytest.mark.parametrize("start", STARTS)
def test_delete_follows_the_rule_after_every_short_history(
    daemon: EmbeddedDaemon, tmp_path: Path, start: str
) -> None:
    for content in (OLD_MODEL, NEW_MODEL, CHECKPOINT, DATASET):
        source = tmp_path / "sources" / content.name / content.tag
        write_files(source, dict.fromkeys(content.paths, b"exported"))
        daemon.cache.import_file(source, content.name, content.tag)
    pending: deque[list[str]] = deque([[]])
    while pending:
        steps = pending.popleft()
        title = "; ".join([start, *steps])
        history = History(daemon.cache, tmp_path / title, STARTS[start])
        try:
            for step in steps:
                STEPS[step](history)
            if history.is_redundant:
                continue
            history.export(NEW_MODEL, delete=True)
        except AssertionError as error:
            error.add_note(f"history: {title}")
            raise
        if len(steps) < MAX_STEPS:
            skipped = set(steps[-1:]) | (KILLS if KILLS.intersection(steps) else set())
            pending += ([*steps, step] for step in STEPS if step not in skipped)
