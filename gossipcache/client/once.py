"""The caller's part of `once` and `Cache.get_or_create`: create a name if nobody else does."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeVar

from gossipcache.client.api import ControlClient, RawProgressCallback
from gossipcache.client.exports import get_scratch_directory
from gossipcache.errors import Conflict, GossipcacheError, NodeUnreachable, QuorumLost, TaskNotFound
from gossipcache.requests import ImportRequest, TaskQuery

MAX_ATTEMPTS = 3

R = TypeVar("R")


def get_or_create(
    client: ControlClient,
    request: ImportRequest,
    create: Callable[[Path], object],
    download: Callable[[], R],
    *,
    timeout_s: float | None,
    on_progress: RawProgressCallback | None,
    may_retry: bool = True,
) -> tuple[R, dict[str, Any] | None]:
    """Ensure that the name of `request` exists, and then call `download`.

    With `may_retry`, start over if the content becomes unavailable during the download.

    Returns:
        The result of `download`, and the `ImportResult` fields if this caller created the name.
    """
    assert request.cid is not None
    name, imported, attempts = TaskQuery(request.cid, request.tag), None, 0
    while True:
        with client.open_claim(name, timeout_s, on_progress) as claim:
            if not claim["exists"]:
                request = request._replace(if_digest=claim["if_digest"])
                imported = _create_and_import(client, request, create, on_progress)
        attempts += 1
        try:
            return download(), imported
        except (NodeUnreachable, TaskNotFound):  # Its only holder has died, or it has expired.
            if not may_retry or imported is not None or attempts == MAX_ATTEMPTS:
                raise


def _create_and_import(
    client: ControlClient,
    request: ImportRequest,
    create: Callable[[Path], object],
    on_progress: RawProgressCallback | None,
) -> dict[str, Any] | None:
    parent = get_scratch_directory()
    with tempfile.TemporaryDirectory(prefix="gossipcache-once-", dir=parent) as directory:
        path = Path(directory, "output")
        create(path)
        if not path.exists():
            raise GossipcacheError(
                f"cannot create {request.cid!r}: nothing was written to the output path",
                "write a file or directory to the path that is passed ($GOSSIPCACHE_OUTPUT)",
            )
        request = request._replace(path=path)
        with suppress(Conflict):  # Another version was imported meanwhile, and all must use it.
            with suppress(QuorumLost):
                return client.import_path(request, on_progress)
            # A conditional write cannot be provisional.
            request = request._replace(replace=request.if_digest is not None, if_digest=None)
            return client.import_path(request, on_progress)
    return None
