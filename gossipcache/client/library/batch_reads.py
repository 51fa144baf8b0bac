"""Read many files, or ranges of them, in one request."""

from collections.abc import Mapping, Sequence
from functools import partial

from gossipcache.client.library.file import EntryFile, make_replaced_error
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.errors import (
    GossipcacheError,
    NotFound,
    TimedOut,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.model.ids import derive_task_id
from gossipcache.requests import (
    BatchReadRequest,
    ContentRequest,
    FileRanges,
    TaskQuery,
)


def read_files(
    client: ControlClient, request: BatchReadRequest, files: Sequence[str | FileRanges]
) -> list[list[bytes] | GossipcacheError]:
    """Read in one request, and return the ranges or the error of each file, in order.

    A name stands for one range with all of the content.
    """
    outcomes: dict[int, list[bytes] | GossipcacheError] = {}
    for index, file in enumerate(files):
        try:
            derive_task_id(file.name if isinstance(file, FileRanges) else file, request.tag)
        except UsageError as error:
            outcomes[index] = error
    valid = [index for index in range(len(files)) if index not in outcomes]
    try:
        for position, outcome in client.read_batch(request, [files[index] for index in valid]):
            outcomes[valid[position]] = outcome
    except TimedOut as error:  # The files that have arrived are still of use.
        return [outcomes.get(index, error) for index in range(len(files))]
    except UnsupportedVersion, NotFound:  # A missing file is an outcome, so this is the route.
        outcomes |= _read_without_batch(client, request, {index: files[index] for index in valid})
    return [outcomes[index] for index in range(len(files))]


def _read_without_batch(
    client: ControlClient, request: BatchReadRequest, files: Mapping[int, str | FileRanges]
) -> dict[int, list[bytes] | GossipcacheError]:
    """Read from an older node. Each file of a directory must be of the version seen first."""
    blob_ids: dict[str, str | None] = {}
    outcomes: dict[int, list[bytes] | GossipcacheError] = {}
    for index, item in files.items():
        wanted = FileRanges(item, ((None, None),)) if isinstance(item, str) else item
        content = ContentRequest(
            TaskQuery(wanted.name, request.tag), sparse=True, only_if_file=True
        )
        deadline = Deadline(client.deadline.remaining_s)  # The file restarts it for each wait.
        try:
            client.deadline.check(f"read {wanted.name!r}")
            with EntryFile(partial(client.with_deadline, deadline), deadline, content) as file:
                if blob_ids.setdefault(file.found.name, file.blob_id) != file.blob_id:
                    raise make_replaced_error(file.found.name)
                outcomes[index] = [file.read_slice(*bounds) for bounds in wanted.ranges]
        except GossipcacheError as error:
            outcomes[index] = error
    return outcomes
