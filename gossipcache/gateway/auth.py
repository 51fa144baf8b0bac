"""Who may use the gateways.

A careful user wants no open door. So there are two ways only:

- Without a file of tokens the gateway listens on loopback only. Every user of this machine may then
  read and write, as with a registry or a build cache on `localhost`.
- With a file, each request needs one of its tokens, also on loopback. A file that is missing or
  empty is an error, and never means "everybody".

Web pages of other sites cannot use the gateway through a browser in either case.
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

Right = Literal["read", "write", "admin"]
"""Each right includes those before it. `admin` is for what changes the node itself."""
RIGHTS: tuple[Right, ...] = get_args(Right)
MIN_TOKEN_LENGTH = 16


def check_token_length(token: str, source: str) -> None:
    """Raise `UsageError` if `token`, which was read from `source`, is short enough to guess."""
    if len(token) < MIN_TOKEN_LENGTH:
        raise UsageError(
            f"invalid token in {source}: it has fewer than {MIN_TOKEN_LENGTH} characters",
            "replace it with the output of `openssl rand -hex 24`",
        )


def read_tokens(text: str, name: str) -> tuple[tuple[Right, str], ...]:
    """The tokens in a file `name` with lines such as `write TOKEN`. Raises `UsageError`."""
    tokens: list[tuple[Right, str]] = []
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        right = next((right for right in RIGHTS if right == words[0]), None)
        if right is None or len(words) != 2 or not words[1].isascii():
            raise UsageError(
                f"line {number} of {name} is not a right and a token",
                "write `read TOKEN`, `write TOKEN` or `admin TOKEN`",
            )
        check_token_length(words[1], f"line {number} of {name}")
        tokens.append((right, words[1]))
    if not tokens:
        raise UsageError(f"{name} has no token", "write a line such as `write TOKEN`")
    return tuple(tokens)


class Access:
    """Judges requests to the gateway at `address`. `tokens`: None if requests need none."""

    def __init__(self, tokens: Sequence[tuple[Right, str]] | None, address: Address) -> None:
        self.tokens = tokens
        """For signatures that are made with a token, as those of S3."""
        self._address = address

    def check_site(self, request: HttpRequest, *, allow_links: bool = False) -> None:
        """Raise `NotPermitted` if a page of another site may have sent the request."""
        # A rebound host name gets no credentials, so with tokens we accept any, such as a proxy's.
        if self.tokens is None:
            check_host(request, self._address)
        check_same_origin(request, allow_links=allow_links)

    def right_of(self, request: HttpRequest) -> Right | None:
        """What the token in the request allows. None: it has no valid token."""
        if self.tokens is None:
            return "write"
        scheme, _, given = request.headers.get("authorization", "").partition(" ")
        given = given.strip()
        if scheme.lower() == "basic":
            given = _password(given)
        elif scheme.lower() != "bearer":
            return None
        return self.right_of_token(given)

    def right_of_token(self, given: str) -> Right | None:
        """What a token allows. The time that this takes does not tell how much of it is right."""
        found = [
            right
            for right, token in self.tokens or ()
            if hmac.compare_digest(token.encode(), given.encode())
        ]
        return max(found, key=RIGHTS.index, default=None)


def has_credentials(request: HttpRequest) -> bool:
    """Return whether the request has an Authorization header or a signed URL, valid or not."""
    return "authorization" in request.headers or any(
        name.lower().endswith("signature") for name in request.query
    )


def require_token(given: Right | None) -> Right:
    """Return `given`, or raise `Unauthenticated` if the request has no valid token."""
    if given is None:
        raise Unauthenticated("the request has no valid token", "give a token as the password")
    return given


def check_right(given: Right, needed: Right) -> None:
    """Raise `NotPermitted` if `given` does not include `needed`."""
    if RIGHTS.index(given) < RIGHTS.index(needed):
        raise NotPermitted(f"this token is to {given}, not to {needed}", "use another token")


def _password(credentials: str) -> str:
    """The password in the credentials of Basic authentication (RFC 7617)."""
    try:
        return a2b_base64(credentials).decode().partition(":")[2]
    except ValueError:
        return ""
