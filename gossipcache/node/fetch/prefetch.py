"""Fetch and store small content while its name is being resolved, which saves a round trip."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from weakref import WeakValueDictionary

import trio

from gossipcache.errors import NoSpace
from gossipcache.model.ids import BlobId, TaskId
from gossipcache.node.batcher import Batcher
from gossipcache.node.fetch.fetcher import Fetcher
from gossipcache.node.fetch.inline_fetch import (
    InlineContent,
    InlineFetcher,
    InlineSearch,
    is_inline_size,
    needs_parts,
)
from gossipcache.node.fetch.inline_parts import PartSource
from gossipcache.node.progress import ProgressTracker
from gossipcache.node.space.bypass_policy import Miss
from gossipcache.node.space.manager import Priority, SpaceManager
from gossipcache.system.concurrency import run_with_background
from gossipcache.transfer.store.catalog import Catalog
from gossipcache.transfer.store.rows import Reference


@dataclass(slots=True, kw_only=True)
class Selection:
    """The content that a read selects for a task, and what has been prefetched of it."""

    task_id: TaskId
    reference: Reference | None = None
    """The selected content, which may not be stored yet."""
    inline: InlineContent | None = None
    """The content, if it is small and has just been fetched."""
    part_source: PartSource | None = None
    """Where the content has just been offered in parts."""


@dataclass
class Prefetcher:
    """Gets the small content of selections, and stores it if there is space."""

    catalog: Catalog
    batcher: Batcher
    inline: InlineFetcher
    space: SpaceManager
    fetcher: Fetcher

    def __post_init__(self) -> None:
        self._part_locks = WeakValueDictionary[BlobId, trio.Lock]()

    def needs_content(self, selection: Selection) -> bool:
        """Return whether the selected content is missing, and small enough to prefetch."""
        reference = selection.reference
        if reference is None or not reference.is_current:
            return False
        if needs_parts(reference):  # A download that has begun goes on.
            return self.catalog.find_blob(reference.blob_id) is None
        return is_inline_size(reference) and not self.catalog.has_complete_blob(reference.blob_id)

    async def fetch_during(
        self, selections: Sequence[Selection], select: Callable[[], Awaitable[None]], wait_s: float
    ) -> None:
        """Run `select`, which sets each `reference`, and fetch the content that fits in a response.

        Content that has not arrived `wait_s` after it was selected is left to a download.
        """
        catalog = self.catalog
        # The content of a new name is requested before its record is known. That of a name that we
        # have is probably unchanged, so it waits for the record.
        guessed = {
            item.task_id: None for item in selections if not catalog.find_current(item.task_id)
        }
        missing: list[Selection] = []

        async def select_and_collect() -> None:
            await select()
            missing.extend(filter(self.needs_content, selections))
            await _collect(early, [item for item in missing if item.task_id in guessed], wait_s)

        early = InlineSearch(self.inline, guessed)
        if guessed:
            await run_with_background(early.run, select_and_collect)
        else:
            await select_and_collect()
        replaced = [item for item in missing if item.task_id not in guessed]
        if replaced:
            late = InlineSearch(self.inline, [item.task_id for item in replaced])
            await run_with_background(late.run, partial(_collect, late, replaced, wait_s))
        await self._store(missing)

    async def fetch_parts(self, selection: Selection, tracker: ProgressTracker) -> None:
        """Fetch the content that `fetch_during` was only offered, since it would delay a batch."""
        reference, source = selection.reference, selection.part_source
        if reference is None or source is None:
            return
        tracker.start_phase("export", reference.size)
        tracker.set_waiting_for(self.inline.members.get_name(source.holder))
        async with self._part_locks.setdefault(reference.blob_id, trio.Lock()):
            if self.needs_content(selection):  # Another read may have been first.
                selection.inline = await self.inline.fetch_parts(source, reference)
                await self.batcher.submit("store inline", self._store, selection)
        tracker.set_waiting_for("")
        if selection.inline is not None:
            tracker.done_bytes = reference.size

    async def _store(self, selections: list[Selection]) -> list[Selection]:
        fetched = list_fetched(selections)
        policy = self.space.bypass_policy
        misses = [Miss(reference, reference.size, reference.size) for reference, _ in fetched]
        bypassing = await policy.choose_bypassing(misses)
        stored = [item for item in fetched if item[0].blob_id not in bypassing]
        await self.store_inline(stored)
        for reference, _ in stored:
            if not self.catalog.has_complete_blob(reference.blob_id):
                policy.history.add(reference.blob_id)
        return selections

    async def store_inline(self, fetched: Sequence[tuple[Reference, InlineContent]]) -> None:
        """Store content as far as eviction makes room, whatever the `BypassPolicy` would say."""
        if fetched:
            references = [reference for reference, _ in fetched]
            blobs = [inline.blob for _, inline in fetched]
            with suppress(NoSpace):
                await self.fetcher.store_small_blobs(references, blobs, Priority.CACHE)


def list_fetched(selections: Iterable[Selection]) -> list[tuple[Reference, InlineContent]]:
    """Return the content that has been prefetched, each with its reference."""
    fetched = []
    for selection in selections:
        reference, content = selection.reference, selection.inline
        if reference is not None and content is not None:
            fetched.append((reference, content))
    return fetched


async def _collect(search: InlineSearch, wanted: Sequence[Selection], wait_s: float) -> None:
    """Wait for `search`, and give each selection what was received or offered for it."""
    if wanted:
        with trio.move_on_after(wait_s):
            await search.finished.wait()
    for item in wanted:
        assert item.reference is not None
        item.inline = search.verify(item.task_id, item.reference.signed)
        item.part_source = search.find_offer(item.task_id, item.reference.blob_id)
