"""Pass on the requests that only the upstream Hub can answer.

A list is passed on page by page, because a directory may have any number of files. Whatever
identifies an account or grants access is requested with the caller's token, never the node's.
"""

from contextlib import suppress
from urllib.parse import parse_qsl, quote, urlencode

import trio

from gossipcache.errors import (
    NodeUnreachable,
    NotFound,
    RateLimited,
    Unauthenticated,
)
from gossipcache.gateway.huggingface.commits import (
    Commit,
    HubNotFound,
    Repository,
    validate_repo_path,
)
from gossipcache.gateway.huggingface.documents import (
    JSON_HEADER,
    respond_json,
)
from gossipcache.gateway.huggingface.mirror import hub_token
from gossipcache.gateway.huggingface.upstream import Page, UpstreamHub
from gossipcache.gateway.huggingface.urls import (
    build_api_url,
    parse_bool_param,
)
from gossipcache.gateway.objects import MAX_RESPONSE_DELAY_S
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange, HttpRequest

FORWARDED_PARAM = "forwarded"
"""Marks the link to a further page of the upstream, whose cursor is not like ours."""
_XET_TOKEN_HEADERS = ("x-xet-access-token", "x-xet-cas-url", "x-xet-token-expiration")


def asks_for_uncached_details(request: HttpRequest, action: str) -> bool:
    """Return whether a request asks for more than we cache of a commit, such as its history."""
    match request.method, action:
        case "GET", "commits":
            return True
        case "GET", "tree":
            return parse_bool_param(request.query.get("expand"))
        case "GET", "revision":
            return bool(request.query.keys() & {"expand", "expand[]", "securityStatus"})
    return False


def build_endpoint(request: HttpRequest, action: str, revision: str, path: str) -> str:
    """Return the upstream's endpoint for a request, with its query."""
    endpoint = f"{action}/{quote(revision, safe='')}"
    if action == "tree" and path:
        validate_repo_path(path)  # With "..", the request would reach other repositories.
        endpoint += f"/{quote(path)}"
    params = [(name, text) for name, text in request.query_items if name != FORWARDED_PARAM]
    return f"{endpoint}?{urlencode(params)}"


async def send_page(exchange: Exchange, repository: Repository, endpoint: str, page: Page) -> None:
    """Send the upstream's page for `endpoint`, in a form that keeps the client on the gateway."""
    if isinstance(page.body, list):
        for entry in page.body:
            if isinstance(entry, dict):
                entry.pop("xetHash", None)  # A client would download the file from the Hub.
    headers = []
    if page.next_query:
        query = urlencode([*parse_qsl(page.next_query), (FORWARDED_PARAM, "true")])
        url = build_api_url(exchange.request, repository, endpoint.partition("?")[0])
        headers.append(("link", f'<{url}?{query}>; rel="next"'))
    await respond_json(exchange, page.body, headers)


async def send_account(exchange: Exchange, origin: UpstreamHub | None) -> None:
    """Answer `whoami` with the owner of the caller's Hub token."""
    if origin is None:
        raise NotFound(
            "cannot look up the account: the gateway mirrors no Hub",
            "set HF_TOKEN instead of logging in",
        )
    hint = "set HF_TOKEN to your Hub token"
    if not hub_token.get():
        raise Unauthenticated("cannot look up the account: the request has no Hub token", hint)
    try:
        account = await origin.fetch_account(hub_token.get())
    except HubNotFound as error:
        raise Unauthenticated(error.message, hint) from error
    await respond_json(exchange, account)


async def fetch_xet_headers(
    request: HttpRequest, origin: UpstreamHub, repository: Repository, commit: Commit, path: str
) -> Headers:
    """Return the headers that send a client to the Hub's Xet storage, if that is possible."""
    xet_hash = None
    # Clients wait ten seconds for these headers, and the file may be cached.
    with trio.move_on_after(MAX_RESPONSE_DELAY_S), suppress(NodeUnreachable, RateLimited):
        xet_hash = await origin.fetch_xet_hash(repository, commit, path, hub_token.get())
    if xet_hash is None:
        return []
    # Not the upstream's link, to which the client would send its gateway token.
    url = build_api_url(request, repository, f"xet-read-token/{commit.id}")
    return [("x-xet-hash", xet_hash), ("link", f'<{url}>; rel="xet-auth"')]


async def send_xet_token(
    exchange: Exchange, origin: UpstreamHub, repository: Repository, revision: str
) -> None:
    """Send the caller's permission to read a revision from the Hub's Xet storage."""
    endpoint = f"xet-read-token/{quote(revision, safe='')}"
    data, response = await origin.read_endpoint(repository, endpoint, hub_token.get())
    found = response.headers
    headers = [(name, found[name]) for name in _XET_TOKEN_HEADERS if name in found]
    await exchange.respond(200, data, [JSON_HEADER, ("cache-control", "no-store"), *headers])
