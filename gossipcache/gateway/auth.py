"""Authenticate and authorize gateway requests.

Without a token file, the gateway listens only on loopback and every local user may read and write.
With one, every request needs a token, even on loopback. A missing or empty file is an error and
never grants access. Cross-site browser requests are rejected in both modes.
"""

from __future__ import annotations

import hmac
from binascii import a2b_base64
from collections.abc import Sequence
from typing import Literal, get_args

from gossipcache.errors import NotPermitted, Unauthenticated, UsageError
from gossipcache.httpd.cross_site import check_host, check_same_origin
from gossipcache.httpd.exchange import HttpRequest
from gossipcache.model.ids import Address

Permission = Literal["read", "write", "admin"]
"""Each permission includes the preceding ones. `admin` allows changes to the node itself."""
PERMISSIONS: tuple[Permission, ...] = get_args(Permission)
MIN_TOKEN_LENGTH = 16


def check_token_length(token: str, source: str) -> None:
    """Raise `UsageError` if `token` is too short to be secure. `source` names its origin."""
    if len(token) < MIN_TOKEN_LENGTH:
        raise UsageError(
            f"the token in {source} is too short (minimum {MIN_TOKEN_LENGTH} characters)",
            "replace it with the output of `openssl rand -hex 24`",
        )


def parse_token_file(text: str, name: str) -> tuple[tuple[Permission, str], ...]:
    """Parse a token file, whose lines have the form `write TOKEN`.

    Raises `UsageError` if the file is invalid.
    """
    tokens: list[tuple[Permission, str]] = []
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        permission = next((item for item in PERMISSIONS if item == words[0]), None)
        if permission is None or len(words) != 2 or not words[1].isascii():
            raise UsageError(
                f"invalid line {number} in {name}: expected a permission and a token",
                "use `read TOKEN`, `write TOKEN` or `admin TOKEN`",
            )
        check_token_length(words[1], f"line {number} of {name}")
        tokens.append((permission, words[1]))
    if not tokens:
        raise UsageError(f"no tokens found in {name}", "add a line of the form `write TOKEN`")
    return tuple(tokens)


class AccessPolicy:
    """The access rules for the gateway that listens on `address`.

    `tokens` is None if the gateway does not require authentication.
    """

    def __init__(self, tokens: Sequence[tuple[Permission, str]] | None, address: Address) -> None:
        self.tokens = tokens
        """Public because S3 signatures and upload URLs use the tokens as secret keys."""
        self._address = address

    def reject_cross_site_request(self, request: HttpRequest, *, allow_links: bool = False) -> None:
        """Raise `NotPermitted` if the request may be a cross-site request from a browser."""
        # DNS rebinding cannot obtain a token, so with tokens we accept any Host, such as a proxy's.
        if self.tokens is None:
            check_host(request, self._address)
        check_same_origin(request, allow_links=allow_links)

    def get_request_permission(self, request: HttpRequest) -> Permission | None:
        """Return the permission granted by the request's token, or None without a valid token."""
        if self.tokens is None:
            return "write"
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        token = token.strip()
        if scheme.lower() == "basic":
            token = _parse_basic_password(token)
        elif scheme.lower() != "bearer":
            return None
        return self.get_token_permission(token)

    def get_token_permission(self, candidate: str) -> Permission | None:
        """Return the permission that a token grants, comparing in constant time."""
        found = [
            permission
            for permission, token in self.tokens or ()
            if hmac.compare_digest(token.encode(), candidate.encode())
        ]
        return max(found, key=PERMISSIONS.index, default=None)


def has_credentials(request: HttpRequest) -> bool:
    """Return whether the request has an Authorization header or a signed URL.

    The credentials are not validated.
    """
    return "authorization" in request.headers or any(
        name.lower().endswith("signature") for name in request.query
    )


def require_authenticated(granted: Permission | None) -> Permission:
    """Return the granted permission, or raise `Unauthenticated` if there is no valid token."""
    if granted is None:
        raise Unauthenticated("missing or invalid token", "pass a token as the password")
    return granted


def check_permission(granted: Permission, needed: Permission) -> None:
    """Raise `NotPermitted` if the granted permission does not include the required one."""
    if PERMISSIONS.index(granted) < PERMISSIONS.index(needed):
        raise NotPermitted(
            f"permission denied: the token grants {granted} access, but {needed} is required",
            f"use a token with {needed} access",
        )


def _parse_basic_password(credentials: str) -> str:
    """Extract the password from Basic credentials (RFC 7617)."""
    try:
        return a2b_base64(credentials).decode().partition(":")[2]
    except ValueError:
        return ""
