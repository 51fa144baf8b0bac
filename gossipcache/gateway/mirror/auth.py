"""Authenticate requests to an origin, with credentials that outlive neither expiry nor refusal.

Origins disagree on the status for an expired credential: Amazon ECR and S3 answer 400 or 403.
`OriginClient` therefore calls `OriginAuth.renew` after any refusal, and repeats the request if that
has changed anything.
"""

from collections.abc import Mapping
from pathlib import Path

import trio
lazy import httpx2

from gossipcache.errors import UsageError
from gossipcache.system.text import read_typed_text

REFUSAL_STATUSES = frozenset((400, 401, 403))


class OriginAuth:
    """A value for the Authorization header. An empty one is not sent."""

    renewal_statuses = REFUSAL_STATUSES
    max_renewals = 1
    """For one request."""

    def __init__(self, authorization: str = "") -> None:
        self.authorization = authorization
        self.generation = 0
        """Counts the changes after which a refused request may succeed."""

    def route(self, url: httpx2.URL) -> httpx2.URL:
        """Return the URL at which these credentials are accepted."""
        return url

    async def build_headers(self, request: httpx2.Request) -> Mapping[str, str]:
        """Return the headers that authenticate `request`."""
        return {"authorization": self.authorization} if self.authorization else {}

    async def renew(self, response: httpx2.Response, body: bytes) -> None:
        """Consult the source of the credentials again, and increase `generation` if that helps."""


ANONYMOUS = OriginAuth()


async def read_credentials_file(path: str, setting: str, login_command: str) -> str:
    """Return the text of the file that `setting` names, or raise `UsageError`."""
    try:
        return await trio.to_thread.run_sync(read_typed_text, Path(path))
    except OSError as error:
        raise UsageError(
            f"cannot read {setting}: {error}", f"create it with '{login_command}'"
        ) from error
