"""Protect a node's TCP ports against cross-site requests and DNS rebinding."""

from gossipcache.errors import NotPermitted
from gossipcache.httpd.exchange import HttpRequest, add_default_port
from gossipcache.model.ids import Address


def check_host(request: HttpRequest, address: Address) -> None:
    """Raise `NotPermitted` unless the Host header names localhost or the host of `address`.

    This defeats DNS rebinding, in which a page makes its own host name resolve to this machine.
    The port plays no part in that, and differs from ours behind `ssh -L`.
    """
    host = add_default_port(request.headers.get("host", "").lower(), request.scheme)
    name = host.rpartition(":")[0].strip("[]")
    if name not in (address.host, "localhost", "127.0.0.1", "::1"):
        raise NotPermitted(f"invalid Host header: {host!r}", f"use {address.host} as the host")


def check_same_origin(request: HttpRequest, *, allow_links: bool = False) -> None:
    """Raise `NotPermitted` if a browser sent the request on behalf of another site.

    `allow_links` permits top-level navigation. A page can navigate without a click, so allow it
    only where a GET has no effect outside the cluster.
    """
    headers = request.headers
    host = add_default_port(headers.get("host", "").lower(), request.scheme)
    origin = headers.get("origin")
    # We ignore the scheme, because a reverse proxy may terminate TLS.
    is_foreign = (
        origin is not None
        and add_default_port(origin.lower().partition("://")[2], request.scheme) != host
    )
    # Browsers omit Origin from links, frames, images and scripts.
    is_cross_site = headers.get("sec-fetch-site") in ("cross-site", "same-site")
    is_link = (
        headers.get("sec-fetch-mode") == "navigate"
        and headers.get("sec-fetch-dest", "document") == "document"
    )
    # A page can trigger a prefetch with "Sec-Fetch-Site: none", which looks like a typed URL.
    is_prefetch = "sec-purpose" in headers
    is_allowed_link = allow_links and is_link
    if is_foreign or is_prefetch or (is_cross_site and not is_allowed_link):
        raise NotPermitted(
            "cross-site requests are not allowed",
            "paste the address into the browser's address bar, or use another client",
        )
