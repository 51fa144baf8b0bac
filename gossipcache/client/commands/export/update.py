"""The one driver of an export to a path: find what is there, what is missing, and get that.

That is the order of `fetch` in iroh-blobs. One attempt has four steps:

1. A `Source` looks the content up. Before the first attempt goes on, the guard of `delete` runs.
2. The source describes the content, and the stat cache what the output has.
3. `writer` compares the two. A conflict or a dry run ends the export here.
4. The source gets what is missing, and `writer` puts it in place.

A source never repeats a step. It raises, and `OutputUpdate` decides whether to try again, and how.
"""

from contextlib import AbstractContextManager
from functools import partial
from typing import Protocol

from gossipcache.client.commands.export.call import ExportCall
from gossipcache.client.commands.export.copy_source import CopySource
from gossipcache.client.commands.export.fetching import locate_scratch
from gossipcache.client.commands.export.plan import (
    MIN_COMPARED_BYTES,
    Facts,
    Plan,
    Route,
    choose_start,
    log_step,
)
from gossipcache.client.commands.export.setbacks import CorruptCopy, NoRoomToFetch, Setback
from gossipcache.client.commands.export.writer import OpenContent, write_output
from gossipcache.errors import Conflict, NoSpace, ScratchFileRequired
from gossipcache.files.scratch import register_scratch
from gossipcache.model.results import ExportResult, ResolveResult
from gossipcache.system.disk import OsDisk
lazy from gossipcache.client.commands.export.delete_guard import check_related
lazy from gossipcache.client.commands.export.outline_source import OutlineSource
lazy from gossipcache.client.commands.export.output_cache import OutputStatCache
lazy from gossipcache.protocol.outline import Outline

MAX_COMPARISONS = 10
"""An outline takes up to six, to make room and to fall back. The others are for a complete copy
that fails before that, and for a name that is replaced."""


class Source(Protocol):
    """Where an export gets its content. Each attempt calls `look_up`, and then `open`."""

    call: ExportCall
    """The export. A source that removes the old files narrows its umask to their modes."""

    def look_up(self) -> None:
        """Prepare an attempt, without downloading any file."""

    def describe_paths(self) -> Outline | ResolveResult:
        """Return the paths of the content for the guard. This may download the listing."""

    def open(self, token: str, *, suspects_cache: bool) -> AbstractContextManager[OpenContent]:
        """Provide the content. `token` names any temporary files.

        With `suspects_cache`, the node verifies and repairs its copy before we read from it.
        """

    def add_totals(self, result: ExportResult) -> ExportResult:
        """Return `result` with the downloads and the changes of all attempts."""


class OutputUpdate:
    """One export to the absolute `call.request.path`, whose parent exists."""

    def __init__(self, call: ExportCall, facts: Facts) -> None:
        self._call = call
        self._facts = facts
        self._source = self._create_source(choose_start(call.request, facts))
        self._has_passed_guard = False
        self._suspects_cache = False

    def run(self) -> ExportResult:
        """Update the output. Raises `Conflict` if the name is replaced again and again."""
        for _ in range(MAX_COMPARISONS):
            try:
                return self._attempt()
            except (Setback, NoSpace, ScratchFileRequired) as error:
                self._recover(error)
        name = self._call.request.task.cid
        raise Conflict(f"cannot export {name!r}: it keeps changing", "try again")

    def _attempt(self) -> ExportResult:
        source = self._source
        source.look_up()
        self._check_guard()
        with (
            register_scratch(self._call.client.home, locate_scratch(self._call.request)) as token,
            source.open(token, suspects_cache=self._suspects_cache) as content,
        ):
            result = _write_with_stat_cache(source.call, content, token)
        return source.add_totals(result)

    def _check_guard(self) -> None:
        """Raise `UsageError` if `delete` would remove what is no part of an earlier version."""
        # After `remove_first`, what we have left of the output may look unrelated.
        if self._has_passed_guard or not self._call.request.delete:
            return
        check_related(self._call.client.home, self._call.request, self._source.describe_paths)
        self._has_passed_guard = True

    def _recover(self, error: Setback | NoSpace | ScratchFileRequired) -> None:
        """Prepare the next attempt, or raise if none can do better."""
        has_outline = not isinstance(self._source, CopySource)
        match error:
            case CorruptCopy() if self._suspects_cache:
                raise error.error from None
            case CorruptCopy():
                self._suspects_cache = True
            case NoRoomToFetch():
                self._source = CopySource(self._call, is_short_of_space=True)
            case Setback():
                pass  # The next comparison finds what has changed.
            case ScratchFileRequired() if not has_outline:
                # Only the node can tell an inner path from a name, and asking first costs a lookup.
                self._switch_to_outline("no stored file has the content")
            case NoSpace() if not has_outline and self._facts.origin == "patch":
                self._switch_to_outline("the patched copy does not fit")
            case _:
                raise error

    def _switch_to_outline(self, reason: str) -> None:
        self._source = self._create_source(Plan(Route.COMPARE, reason))
        self._has_passed_guard = False  # Nothing is removed yet, and the name may have changed.

    def _create_source(self, plan: Plan) -> Source:
        log_step(self._call.request, plan.route.name, plan.reason)
        if plan.route is Route.FETCH:
            return CopySource(self._call)
        return OutlineSource(self._call, self._facts)


def _write_with_stat_cache(call: ExportCall, content: OpenContent, token: str) -> ExportResult:
    write = partial(
        write_output, OsDisk(), call.request, content, token=token, check_output=call.check_output
    )
    is_tree = content.file.is_tree
    if not is_tree and content.file.size < MIN_COMPARED_BYTES:
        return write()  # Reading such a file costs less than remembering it.
    stat_cache = OutputStatCache(call.client.home, call.request, is_tree=is_tree)
    if call.request.dry_run:
        return write(known=stat_cache.known)
    with stat_cache.record_outcome(content.result):
        return write(known=stat_cache.known, before_commit=stat_cache.record_foreign_paths)
