"""Send requests to the control API that the typed client cannot express."""

from contextlib import closing
from typing import Any

from gossipcache.client.transport.api import ControlClient, Fields
from gossipcache.client.transport.responses import parse_json_object


def call_api(
    client: ControlClient,
    method: str,
    path: str,
    *,
    query: Fields | None = None,
    body: Fields | None = None,
    timeout_s: float | None = None,
) -> dict[str, Any]:
    """Send a request as it is, and return its JSON response undecoded."""
    with closing(client._send_http(method, path, query, body, timeout_s=timeout_s)) as response:
        return parse_json_object(response.read())
