"""Sign the requests for a mirrored bucket with botocore, which also finds the credentials."""

import math
import re
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio
lazy import botocore.session
lazy import httpx2
lazy from botocore.auth import S3SigV4Auth
lazy from botocore.awsrequest import AWSRequest
lazy from botocore.credentials import Credentials, ReadOnlyCredentials
lazy from botocore.exceptions import BotoCoreError, ClientError

from gossipcache.errors import NodeUnreachable
from gossipcache.gateway.mirror.auth import REFUSAL_STATUSES, OriginAuth
from gossipcache.gateway.s3.documents import parse_records
from gossipcache.gateway.s3.operations import S3Error

SEARCH_WINDOW_S = 60.0
MAX_SEARCHES_PER_WINDOW = 3
"""While S3 says that issued credentials are invalid. After other refusals, the limit is one."""
_INVALID_CREDENTIALS_CODES = frozenset((
    "ExpiredToken", "InvalidAccessKeyId", "InvalidSecurity", "InvalidToken",
    "SignatureDoesNotMatch", "TokenRefreshRequired",
))  # fmt: skip
_STORED_CREDENTIALS_METHODS = frozenset(("config-file", "env", "shared-credentials-file"))
"""botocore's names for the sources that cost nothing to read. The others issue credentials."""
_REGION_SOURCES = ("region", ["AWS_REGION", "AWS_DEFAULT_REGION"], "us-east-1", None)
"""The key in ~/.aws/config, the variables and the default. botocore alone ignores AWS_REGION."""
_REGION_PATTERN = re.compile(r"(?<=\.)[a-z]{2}(-[a-z]+)+-[0-9]+(?=\.amazonaws\.com)")
_AWS_HOST_PATTERN = re.compile(
    r"(?P<service>s3(-fips)?(\.dualstack)?)([.-][a-z0-9-]+)?\.(?P<domain>amazonaws\.com(\.cn)?)"
)


class _Profile(NamedTuple):
    """The result of one search of the node's AWS configuration."""

    credentials: "Credentials | None"
    """botocore refreshes those that have an expiry."""
    initial_keys: "ReadOnlyCredentials | None"
    region: str


class BucketSigner(OriginAuth):
    """Signs requests for one bucket at `address`, and follows it to the region that S3 names."""

    renewal_statuses = REFUSAL_STATUSES | {301, 302, 307}
    max_renewals = 2  # The credentials and the region may both be wrong.

    def __init__(self, address: str) -> None:
        super().__init__()
        self._address = address
        self._create_session = partial(botocore.session.Session, {"region": _REGION_SOURCES})
        self._profile: _Profile | None = None
        self._named_region = ""
        self._search_lock = trio.Lock()
        self._search_times = deque[float](maxlen=MAX_SEARCHES_PER_WINDOW)
        """When the latest successful searches have started, oldest first."""
        self._sign_limiter = trio.CapacityLimiter(1)

    @property
    def is_anonymous(self) -> bool:
        """Whether the latest search has found no credentials."""
        return self._profile is not None and self._profile.credentials is None

    def route(self, url: httpx2.URL) -> httpx2.URL:
        # Each of Amazon's endpoints serves only the buckets of its own region.
        match = _AWS_HOST_PATTERN.fullmatch(url.host)
        if match is None or not self._named_region:
            return url
        return url.copy_with(host=f"{match['service']}.{self._named_region}.{match['domain']}")

    async def build_headers(self, request: httpx2.Request) -> Mapping[str, str]:
        # A search for each request would wait for a metadata server that may not be there.
        profile = self._profile or await self._search(since=-math.inf)
        if profile.credentials is None:
            return {}
        sign = partial(_sign, request, profile.credentials, self._named_region or profile.region)
        return await self._call_botocore(sign, self._sign_limiter)

    async def renew(self, response: httpx2.Response, body: bytes) -> None:
        error = parse_error(body)
        region = response.headers.get("x-amz-bucket-region") or error.get("Region", "")
        if region != self._named_region and re.fullmatch("[A-Za-z0-9_-]{1,63}", region):
            self._named_region = region
            self.generation += 1
        # The refusal of a HEAD gives no reason, and is repeated as a GET.
        elif response.status_code in REFUSAL_STATUSES and response.request.method != "HEAD":
            await self._search(since=self._choose_oldest_search(error.get("Code", "")))

    def _choose_oldest_search(self, code: str) -> float:
        """Return when a search must have started for us to keep its result after a refusal.

        Most refusals are not the fault of the credentials: S3 denies access to a missing key if
        the caller may not list the bucket. A service that issues credentials has a rate limit, and
        its new keys would make us repeat each such request.
        """
        now, times = trio.current_time(), self._search_times
        credentials = self._profile and self._profile.credentials
        if credentials is None or credentials.method in _STORED_CREDENTIALS_METHODS:
            return now
        may_search = len(times) < MAX_SEARCHES_PER_WINDOW or times[0] < now - SEARCH_WINDOW_S
        return now if may_search and code in _INVALID_CREDENTIALS_CODES else now - SEARCH_WINDOW_S

    async def _search(self, *, since: float) -> _Profile:
        """Return the result of a search that has started at `since` or later."""
        async with self._search_lock:
            known, started_at = self._profile, trio.current_time()
            if known is not None and self._search_times[-1] >= since:
                return known
            found = await self._call_botocore(self._load_profile)
            if known is not None and known.initial_keys != found.initial_keys:
                self.generation += 1
            self._profile = found
            self._search_times.append(started_at)
            return found

    def _load_profile(self) -> _Profile:
        session = self._create_session()  # A session reads each file only once.
        credentials = session.get_credentials()
        keys = None if credentials is None else credentials.get_frozen_credentials()
        match = _REGION_PATTERN.search(self._address)
        region = match[0] if match else session.get_config_variable("region")
        return _Profile(credentials, keys, region)

    async def _call_botocore[T](
        self, call: Callable[[], T], limiter: trio.CapacityLimiter | None = None
    ) -> T:
        """Make a call in a thread, because finding or refreshing credentials uses the network."""
        try:
            return await trio.to_thread.run_sync(call, abandon_on_cancel=True, limiter=limiter)
        # botocore raises the built-in ones for a missing file, invalid JSON and a past expiry.
        except (BotoCoreError, ClientError, OSError, ValueError, RuntimeError) as error:
            self._profile = None
            raise NodeUnreachable(
                f"cannot get the credentials for {self._address}: {error}",
                "check the node's AWS configuration",
            ) from error


def parse_error(body: bytes) -> dict[str, str]:
    """Return the fields of an S3 error document, or none if `body` is something else."""
    with suppress(S3Error):
        (errors,) = parse_records(body, "Error")
        if errors:
            return errors[0]
    return {}


def _sign(request: httpx2.Request, credentials: Credentials, region: str) -> dict[str, str]:
    # S3 requires only these. A front end may rewrite others, as Google's does with Accept-Encoding.
    headers = {
        name: text
        for name, text in request.headers.items()
        if name == "host" or name.startswith("x-amz-")
    }
    signed = AWSRequest(request.method, str(request.url), headers)
    S3SigV4Auth(credentials.get_frozen_credentials(), "s3", region).add_auth(signed)
    return dict(signed.headers.items())
