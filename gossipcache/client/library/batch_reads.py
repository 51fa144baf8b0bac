"""Read many files, or ranges of them, in one request."""

from collections.abc import Sequence

from gossipcache.client.transport.api import AnyBatchRead, ControlClient
from gossipcache.errors import GossipcacheError
from gossipcache.requests import FileRanges


def read_files(
    client: ControlClient, request: AnyBatchRead, files: Sequence[str | FileRanges]
) -> list[list[bytes] | GossipcacheError]:
    """Return the ranges or the error of each file, in order. See `ControlClient.read_batch`."""
    outcomes = {index: outcome for index, outcome, _ in client.read_batch(request, files)}
    return [outcomes[index] for index in range(len(files))]
