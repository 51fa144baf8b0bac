"""Choose where an export to a path gets its content. The choices do no I/O.

There are two. `choose_start` decides whether to compare the output at all. After a comparison,
`choose_source` decides where the files that differ come from.
"""

import enum
import sys
from typing import Literal
lazy import logging

from msgspec import Struct

from gossipcache.requests import ExportRequest

MIN_COMPARED_BYTES = 2**20
"""Smaller content costs no more than the piece that holds a listing."""
SPACE_MARGIN_BYTES = 8 * 2**20
"""Covers the data that is in two places while it is moved."""
MIN_LARGE_FRACTION = 0.9
"""A selection of this much is worth a complete copy in the cache, which a patch needs as a base."""


class Route(enum.Enum):
    """How an export gets its content."""

    FETCH = enum.auto()
    """Let the node complete its copy, and write the output from that."""
    COMPARE = enum.auto()
    """Compare the output with an outline of the content, and then call `choose_source`."""
    SUPPLY_AND_FETCH = enum.auto()
    """Like `FETCH`, but first give the node the pieces that the output has."""
    ASSEMBLE = enum.auto()
    """Build the files that differ, if any, from the output and from ranges of the blob."""
    REFUSE = enum.auto()
    """Fail for lack of space."""


class Plan(Struct, frozen=True):
    route: Route
    reason: str


class Facts(Struct, frozen=True, kw_only=True):
    """What we know about the output and the content before any comparison."""

    has_files: bool = False
    """Whether the output exists, and is not an empty directory."""
    is_known_file: bool = False
    """Whether the output is a single file that has the content, according to its stat cache."""
    is_selection: bool = False
    """Whether patterns or an inner path select a part of a directory."""
    size: int | None = None
    """None if the name has not been resolved, because the output has nothing worth keeping."""
    origin: Literal["cache", "patch", "download"] = "download"


class Comparison(Struct, frozen=True, kw_only=True):
    """What we know once the output has been compared, and room has been made for it."""

    has_differing_data: bool
    fits: bool
    """Whether the disk has room for the files that differ."""
    is_selection: bool
    selected_fraction: float
    is_inner_file: bool
    """Whether the output is a single file of a directory."""
    is_spread: bool = False
    is_cached: bool
    cache_shares_disk: bool
    cache_has_room: bool
    """Whether a complete copy fits beside the files that differ, without any eviction."""
    has_useful_pieces: bool
    """Whether the output has enough of what the cache lacks. Measured only if that has no room."""
    has_tried_fetch: bool
    """Whether this export has already tried to complete the cached copy of this version."""


def choose_start(request: ExportRequest, facts: Facts) -> Plan:
    """Return `FETCH` or `COMPARE`."""
    if facts.is_selection:
        return Plan(Route.COMPARE, "a part of a directory is selected")
    if facts.size is None or not (facts.has_files or request.dry_run):
        return Plan(Route.FETCH, "the output has nothing worth keeping")
    if facts.size < MIN_COMPARED_BYTES:
        return Plan(Route.FETCH, "the content is small")
    if facts.is_known_file:  # A fetch would make the node verify all of its copy.
        return Plan(Route.COMPARE, "the file seems up to date")
    if request.remove_first and not request.dry_run:
        return Plan(Route.COMPARE, "the old files may have to go first")
    if facts.origin == "cache":
        return Plan(Route.FETCH, "the content is cached")
    if facts.origin == "patch" and request.overwrite and not request.dry_run:
        return Plan(Route.FETCH, "a patch is often smaller than the listing")
    return Plan(Route.COMPARE, "a comparison may save the download")


def choose_source(request: ExportRequest, facts: Facts, found: Comparison) -> Plan:
    """Return any route but `COMPARE`."""
    if found.is_spread and found.fits:
        return Plan(Route.ASSEMBLE, "no machine needs to have a complete copy")
    if not found.fits:
        may_link = not (found.is_selection or found.is_spread or found.has_tried_fetch)
        if found.cache_shares_disk and may_link:
            return Plan(Route.FETCH, "only links to the cached files may fit")
        return Plan(Route.REFUSE, "the files that differ do not fit")
    if found.has_tried_fetch:
        return Plan(Route.ASSEMBLE, "a fetch has not written the output")
    if found.is_cached:
        return _choose_use_of_cached_copy(request, found)
    if found.selected_fraction < MIN_LARGE_FRACTION:
        return Plan(Route.ASSEMBLE, "too little is selected for a complete copy, or for patches")
    if not found.cache_has_room:
        if found.is_selection or found.has_useful_pieces or not found.has_differing_data:
            return Plan(Route.ASSEMBLE, "the cache has no room for a complete copy, or for patches")
        return Plan(Route.FETCH, "the output has too little of the content")
    if facts.origin == "patch":
        return Plan(Route.FETCH, "a patch applies")
    if not facts.has_files:
        return Plan(Route.FETCH, "nearly everything is selected")
    return Plan(Route.SUPPLY_AND_FETCH, "the cache has room for a complete copy")


def _choose_use_of_cached_copy(request: ExportRequest, found: Comparison) -> Plan:
    if not (found.has_differing_data or request.sync):
        return Plan(Route.ASSEMBLE, "the output has all of the data")
    if found.is_inner_file:
        return Plan(Route.ASSEMBLE, "the file is one range of the cached copy")
    return Plan(Route.FETCH, "the content is cached")


def log_step(request: ExportRequest, step: str, reason: str) -> None:
    """Name a step of an export, and its reason, in the debug log."""
    # Importing `logging` would slow down every export. Whoever wants the log has imported it.
    if "logging" in sys.modules:
        logging.getLogger("gossipcache.client.commands.export").debug(
            "the export of %r takes the step %s: %s", request.task.cid, step, reason
        )
