"""Choose how an export gets its content and writes it. The choice does no I/O."""

from __future__ import annotations

import enum
import sys
from typing import Literal

from msgspec import Struct

from gossipcache.requests import ExportRequest

MIN_COMPARED_BYTES = 2**20
"""Smaller content costs no more than the piece that holds a listing."""
SPACE_MARGIN_BYTES = 8 * 2**20
"""Covers the data that is in two places while it is moved."""
MIN_LARGE_FRACTION = 0.9
"""A selection of this much is worth a complete copy in the cache, which a patch needs as a base."""


class Route(enum.Enum):
    """What an export does next."""

    STREAM = enum.auto()
    """Write to a pipe, a device or a descriptor."""
    OVERWRITE_IN_PLACE = enum.auto()
    """Write into a file that cannot be replaced."""
    FETCH = enum.auto()
    """Let the node complete its copy, and write the output from that."""
    COMPARE = enum.auto()
    """Compare the output with an outline of the content, and choose again."""

    # Only after a comparison
    REPORT = enum.auto()
    """List the changes, and make none."""
    SUPPLY_AND_FETCH = enum.auto()
    """Like `FETCH`, but first give the node the pieces that the output has."""
    ASSEMBLE = enum.auto()
    """Build the files that differ, if any, from the output and from ranges of the blob."""
    EVICT = enum.auto()
    """Free space in the cache, and choose again."""
    EVICT_LINKED_VERSIONS = enum.auto()
    """Check that the content is available, evict what is linked to an output, and choose again."""
    REMOVE_OLD_FILES = enum.auto()
    """Remove the files that the export replaces or deletes, and compare again."""
    REFUSE = enum.auto()
    """Fail for lack of space."""


class Plan(Struct, frozen=True):
    route: Route
    reason: str


class Comparison(Struct, frozen=True, kw_only=True):
    """What we know once the output has been compared."""

    has_differing_data: bool
    needed_bytes: int
    """The space for the files that differ."""
    free_bytes: int
    selected_fraction: float
    is_inner_file: bool
    """Whether the output is a single file of a directory."""
    is_cached: bool
    cache_shares_disk: bool
    cache_has_room: bool
    """Whether a complete copy fits beside the files that differ, without any eviction."""
    has_useful_pieces: bool
    """Whether the output has enough of what the cache lacks. Measured only if that has no room."""
    removable_bytes: int
    """The space of the old files. Measured only after `EVICT_LINKED_VERSIONS`."""
    taken_routes: frozenset[Route]
    """The routes that this export has taken, and that will not help again."""


class Facts(Struct, frozen=True, kw_only=True):
    """What we know about the output and the content."""

    destination: Literal["path", "stream", "mounted file"] = "path"
    has_files: bool = False
    """Whether the output exists, and is not an empty directory."""
    is_known_file: bool = False
    """Whether the output is a single file that has the content, according to its stat cache."""
    is_selection: bool = False
    """Whether patterns or an inner path select a part of a directory."""
    size: int | None = None
    """None if the name has not been resolved, because the output has nothing worth keeping."""
    origin: Literal["cache", "patch", "download"] = "download"
    patch_lacks_room: bool = False
    comparison: Comparison | None = None


def choose_route(request: ExportRequest, facts: Facts) -> Plan:
    """Return the next step of an export, and the reason for it."""
    if facts.destination == "stream":
        return Plan(Route.STREAM, "the output is a stream")
    if facts.destination == "mounted file":
        return Plan(Route.OVERWRITE_IN_PLACE, "the directory of the output is read-only")
    found = facts.comparison
    if found is None:
        return _choose_whether_to_compare(request, facts)
    if request.dry_run:
        return Plan(Route.REPORT, "this is a dry run")
    missing_bytes = found.needed_bytes + SPACE_MARGIN_BYTES - found.free_bytes
    if found.needed_bytes and missing_bytes > 0:
        may_remove = request.remove_first and Route.REMOVE_OLD_FILES not in found.taken_routes
        if Route.EVICT not in found.taken_routes:
            return Plan(Route.EVICT, "the disk is short of space")
        if may_remove and Route.EVICT_LINKED_VERSIONS not in found.taken_routes:
            return Plan(Route.EVICT_LINKED_VERSIONS, "links would keep the space of the old files")
        if may_remove and missing_bytes <= found.removable_bytes:
            return Plan(Route.REMOVE_OLD_FILES, "only one version fits")
    if found.needed_bytes <= found.free_bytes:
        return _choose_source(request, facts, found)
    may_fetch = not facts.is_selection and Route.FETCH not in found.taken_routes
    if may_fetch and found.cache_shares_disk:
        return Plan(Route.FETCH, "only links to the cached files may fit")
    return Plan(Route.REFUSE, "the files that differ do not fit")


def _choose_whether_to_compare(request: ExportRequest, facts: Facts) -> Plan:
    if facts.is_selection:
        return Plan(Route.COMPARE, "a part of a directory is selected")
    if facts.patch_lacks_room:
        return Plan(Route.COMPARE, "the patched copy does not fit, but the files that differ may")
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


def _choose_source(request: ExportRequest, facts: Facts, found: Comparison) -> Plan:
    """Choose where the files that differ come from, given that they fit."""
    if found.is_cached and not (found.has_differing_data or request.sync):
        return Plan(Route.ASSEMBLE, "the output has all of the data")
    if found.is_cached and found.is_inner_file:
        return Plan(Route.ASSEMBLE, "the file is one range of the cached copy")
    if Route.FETCH in found.taken_routes:
        return Plan(Route.ASSEMBLE, "the cached copy could not be completed")
    if found.is_cached:
        return Plan(Route.FETCH, "the content is cached")
    if found.selected_fraction < MIN_LARGE_FRACTION:
        return Plan(Route.ASSEMBLE, "too little is selected for a complete copy, or for patches")
    if not found.cache_has_room:
        if facts.is_selection or found.has_useful_pieces or not found.has_differing_data:
            return Plan(Route.ASSEMBLE, "the cache has no room for a complete copy, or for patches")
        return Plan(Route.FETCH, "the output has too little of the content")
    if facts.origin == "patch":
        return Plan(Route.FETCH, "a patch applies")
    if not facts.has_files:
        return Plan(Route.FETCH, "nearly everything is selected")
    return Plan(Route.SUPPLY_AND_FETCH, "the cache has room for a complete copy")


def log_plan(request: ExportRequest, plan: Plan) -> None:
    """Name the route and its reason in the debug log."""
    # Importing `logging` would slow down every export. Whoever wants the log has imported it.
    if "logging" in sys.modules:
        import logging

        logging.getLogger("gossipcache.client.export").debug(
            "the export of %r takes the route %s: %s",
            request.task.cid,
            plan.route.name,
            plan.reason,
        )
