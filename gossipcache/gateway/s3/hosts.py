"""Refuse virtual-hosted requests, which have the bucket in the host name instead of the path.

We would take the first component of the key for the bucket, so that buckets overwrite each other.
Nothing in a request states its style, and a proxy may give the gateway any name. So we cannot serve
both styles, and recognize this one by its signs.
"""

import re
import socket
from collections.abc import Awaitable, Callable
from itertools import accumulate

import trio
from cachetools import TTLCache

from gossipcache.gateway.s3.operations import S3Error
from gossipcache.gateway.s3.request import S3Request, is_bucket_name
from gossipcache.httpd.exchange import HttpRequest
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import is_ip_address

MAX_ACCEPTED_PAIRS = 1024
ACCEPTED_TTL_S = 60.0
_LOCAL_NAME_PATTERN = re.compile(r"localhost(\.localdomain)?|[0-9]+(\.[0-9]+){3}")


class VirtualHostGuard:
    """Refuses a request whose host name probably starts with a bucket."""

    def __init__(self, config: NodeConfig, is_bucket: Callable[[str], Awaitable[bool]]) -> None:
        host_name = socket.gethostname().lower()
        self._short_name = host_name.partition(".")[0]
        addresses = filter(None, (config.gateway.listen, config.listen, config.advertise))
        names = (host_name, self._short_name, config.name, *(item.host for item in addresses))
        self._own_names = {name.lower() for name in names}
        self._has_full_name = False
        self._is_bucket = is_bucket
        self._accepted: TTLCache[tuple[str, str], None] = TTLCache(
            MAX_ACCEPTED_PAIRS, ACCEPTED_TTL_S, trio.current_time
        )
        """Pairs of a host and a bucket. A check asks every scheduler."""

    async def check_host_name(self, request: HttpRequest) -> None:
        """Raise `S3Error` if something precedes a name of this gateway."""
        host = _get_host_name(request)
        if f".{self._short_name}." in host and not self._has_full_name:  # It may need DNS.
            full_name = await trio.to_thread.run_sync(socket.getfqdn, abandon_on_cancel=True)
            self._own_names.add(full_name.lower())
            self._has_full_name = True
        if host in self._own_names:
            return
        # The shortest bucket has three characters, so `s3.localhost` is the name of a gateway.
        domains = (host[end + 1 :] for end in range(3, len(host)) if host[end] == ".")
        if any(name in self._own_names or _LOCAL_NAME_PATTERN.fullmatch(name) for name in domains):
            raise make_virtual_host_error(request)

    async def check_request(self, request: S3Request) -> None:
        """Raise `S3Error` if the host starts with an existing bucket, and the path does not."""
        host = _get_host_name(request.exchange.request)
        if is_ip_address(host) or (host, request.bucket) in self._accepted:
            return
        # These name no existing bucket in either style. A prefix may be meant for the objects.
        if request.operation in ("CreateBucket", "ListBuckets") and "prefix" not in request.query:
            return
        starts = accumulate(host.split(".")[:-1], "{}.{}".format)
        for name in filter(is_bucket_name, starts):
            if not await self._is_bucket(name):
                continue
            if request.bucket and await self._is_bucket(request.bucket):
                break
            raise make_virtual_host_error(request.exchange.request)
        self._accepted[host, request.bucket] = None


def check_service_request(request: HttpRequest) -> None:
    """Raise `S3Error` if a request without a bucket in its path seems to create one."""
    host = _get_host_name(request)
    if request.method == "PUT" and "." in host and not is_ip_address(host):
        raise make_virtual_host_error(request)


def make_virtual_host_error(request: HttpRequest) -> S3Error:
    return S3Error(
        400,
        "InvalidRequest",
        f"cannot serve the request: its bucket seems to be in the host {_get_host_name(request)!r}",
        "make the client use path-style addressing; if it does, use another host name or an IP"
        " address as the endpoint",
    )


def _get_host_name(request: HttpRequest) -> str:
    host = re.sub(r":[0-9]*$", "", request.headers.get("host", ""))
    return host.lower().strip("[]").removesuffix(".")
