"""Authenticate and authorize gateway requests.

Without a token file, the gateway listens only on loopback. The node's user and root may read and
write, and the users of its shared socket may read. With a token file, every request needs a token,
even on loopback. A missing or empty file is an error and never grants access. Cross-site browser
requests are rejected in both modes, except for presigned S3 URLs that a token has signed.
"""

import hmac
from binascii import a2b_base64
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from math import inf
from pathlib import PurePath
from typing import Literal, get_args

from gossipcache.errors import NotPermitted, Unauthenticated
from gossipcache.httpd.cross_site import check_host, check_same_origin
from gossipcache.httpd.exchange import Exchange, HttpRequest
from gossipcache.model.ids import Address

Permission = Literal["read", "write"]
"""`write` includes `read`."""
PERMISSIONS: tuple[Permission, ...] = get_args(Permission)
_PROXY_HEADER_PREFIXES = ("forwarded", "via", "x-forwarded-", "x-real-ip")


@dataclass(frozen=True, slots=True)
class Token:
    """What a gateway client may do."""

    permission: Permission
    secret: str = field(default="", repr=False)
    label: str = ""
    """Identifies the token in the audit log."""
    prefix: str = ""
    """Confines the token to the names that start with it. `ObjectStore` enforces this."""
    expires_at: float = inf


ANONYMOUS = Token("write")
"""The token of every client of a gateway that has no token file. See `AccessPolicy`."""

current_token: ContextVar[Token] = ContextVar("token", default=ANONYMOUS)
"""The token of the request that is being handled."""


class AccessPolicy:
    """The access rules for the gateway that listens on `address`.

    `tokens` is None if the gateway does not require authentication. Reading is then open to the
    users of `shared_socket`, or to every local user if `is_world_readable`.
    """

    def __init__(
        self,
        tokens: Sequence[Token] | None,
        address: Address,
        *,
        shared_socket: PurePath | None = None,
        is_world_readable: bool = False,
    ) -> None:
        self.tokens = tokens
        """Public because S3 signatures use the tokens as secret keys."""
        self._address = address
        self._shared_socket = shared_socket
        self._is_world_readable = is_world_readable

    def reject_cross_site_request(self, request: HttpRequest, *, allow_links: bool = False) -> None:
        """Raise `NotPermitted` if the request may be a cross-site request from a browser."""
        # DNS rebinding cannot obtain a token, so with tokens we accept any Host, such as a proxy's.
        if self.tokens is None:
            check_host(request, self._address)
        check_same_origin(request, allow_links=allow_links)

    async def check_may_read(self, exchange: Exchange) -> None:
        """Raise `NotPermitted` if the gateway has no tokens, and the client's user may not read."""
        if self.tokens is not None or self._is_world_readable:
            return
        hint = (
            "have the node's user run 'gossipcache node restart --gateway-tokens FILE', and use a"
            " token; or, to let every local user read,"
            " 'gossipcache config set gateway.world_readable true' and 'gossipcache node restart'"
        )
        if _is_proxied(exchange.request):
            raise NotPermitted("cannot read through a proxy: the gateway has no tokens", hint)
        if await exchange.is_from_own_user_or_root():
            return
        if self._shared_socket and await exchange.may_client_connect_to(self._shared_socket):
            return
        raise NotPermitted("cannot read: without tokens, only the node's own users may read", hint)

    async def check_may_write(self, exchange: Exchange, token: Token) -> None:
        """Raise `NotPermitted` unless the client, which has presented `token`, may write."""
        if token.permission != "write":
            raise NotPermitted(
                "cannot write: the token grants only read access", "use a token with write access"
            )
        if self.tokens is not None:
            return
        hint = (
            'run "gossipcache node restart --gateway-tokens FILE" on the gateway\'s machine,'
            " and use a token with write access"
        )
        if _is_proxied(exchange.request):
            raise NotPermitted("cannot write through a proxy: the gateway has no tokens", hint)
        if not await exchange.is_from_own_user_or_root():
            raise NotPermitted(
                "cannot write: without tokens, only the node's user and root may write", hint
            )

    async def may_write(self, exchange: Exchange, token: Token) -> bool:
        """Return whether `check_may_write` passes."""
        try:
            await self.check_may_write(exchange, token)
        except NotPermitted:
            return False
        return True

    def find_request_token(self, request: HttpRequest) -> Token | None:
        """Return the token in the request's Authorization header, or None unless it is valid."""
        if self.tokens is None:
            return ANONYMOUS
        return self.find_token(parse_secret(request))

    def find_token(self, secret: str) -> Token | None:
        """Return the valid token with this secret, comparing in constant time."""
        for token in self.tokens or ():
            if hmac.compare_digest(token.secret.encode(), secret.encode()):
                return token
        return None


def parse_secret(request: HttpRequest) -> str:
    """Return the bearer token or the password in a request's Authorization header, or ""."""
    scheme, _, secret = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "basic":
        return _parse_basic_password(secret.strip())
    return secret.strip() if scheme.lower() == "bearer" else ""


def has_credentials(request: HttpRequest) -> bool:
    """Return whether the request has an Authorization header or a signed URL.

    The credentials are not validated.
    """
    return "authorization" in request.headers or any(
        name.lower().endswith("signature") for name in request.query
    )


def require_authenticated(token: Token | None) -> Token:
    """Return `token`, or raise `Unauthenticated` if it is None."""
    if token is None:
        raise Unauthenticated("missing, invalid or expired token", "pass a token as the password")
    return token


def _is_proxied(request: HttpRequest) -> bool:
    """Return whether the socket table would show the user of a proxy, and not of its client."""
    return any(name.startswith(_PROXY_HEADER_PREFIXES) for name in request.headers)


def _parse_basic_password(credentials: str) -> str:
    """Extract the password from Basic credentials (RFC 7617)."""
    try:
        return a2b_base64(credentials).decode().partition(":")[2]
    except ValueError:
        return ""
