"""What every step of an export is given."""

from collections.abc import Callable

from msgspec import Struct

from gossipcache.client.transport.api import ControlClient
from gossipcache.model.results import ProgressCallback, ResolveResult
from gossipcache.requests import ExportRequest, ResolveRequest


class ExportCall(Struct, frozen=True):
    """One export, and its ways to the node and back to the caller."""

    client: ControlClient
    request: ExportRequest
    on_progress: ProgressCallback | None
    check_output: Callable[[], None] = lambda: None
    """Raises if other files have taken the place of the output; see `output_identity`."""

    def resolve(self, *, top_names: bool = False) -> ResolveResult:
        """Look up the current version of the name."""
        request = self.request
        query = ResolveRequest(request.task, local=request.local, top_names=top_names, linger=False)
        return self.client.send(query)
