"""Log in to a mirrored registry.

See "Token Authentication Specification" and "Oauth2 Token Authentication" of the CNCF Distribution
project.
"""

import math
import re
from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import urlencode

import msgspec
import trio
lazy import httpx2

from gossipcache.errors import NotFound
from gossipcache.gateway.mirror.auth import ANONYMOUS, OriginAuth, read_credentials_file
from gossipcache.gateway.mirror.origin import OriginClient
from gossipcache.gateway.oci.logins import NO_LOGIN, Login, find_login

DEFAULT_TOKEN_LIFETIME_S = 60.0
"""The specification's, for a token without `expires_in`."""
USED_LIFETIME_FRACTION = 0.9
"""A token is replaced early, so that it does not expire on its way to the registry."""
_SCHEME_PATTERN = re.compile(r"(?:^|,)\s*(basic|bearer)(?=\s|,|$)", re.IGNORECASE)
_PARAM_PATTERN = re.compile(r'(\w+)\s*=\s*(?:"([^"]*)"|([^\s,]*))')


class _Challenge(NamedTuple):
    """How a registry wants us to log in."""

    realm: str
    """The URL of the token service, or empty if the registry itself takes the password."""
    service: str


class _TokenResponse(msgspec.Struct):
    token: str = ""
    access_token: str = ""
    expires_in: float | None = None


class RegistryAuth(OriginAuth):
    """The permission to pull the repository `name` from the registry that clients call `host`.

    It is replaced when it expires, when the registry refuses it, and when the login has changed.
    """

    def __init__(self, client: OriginClient, auth_file: str | None, host: str, name: str) -> None:
        super().__init__()
        self._client = client
        self._auth_file = auth_file
        self._image = f"{host}/{name}"
        self._scope = f"repository:{name}:pull"
        self._challenge: _Challenge | None = None
        self._login = NO_LOGIN
        self._expires_at = -math.inf

    async def build_headers(self, request: httpx2.Request) -> Mapping[str, str]:
        if self._challenge is not None:
            # A registry may hide a repository behind 404, so a new login cannot wait for a refusal.
            login = await self._read_login()
            if login != self._login or trio.current_time() >= self._expires_at:
                await self._log_in(self._challenge, login)
        return await super().build_headers(request)

    async def renew(self, response: httpx2.Response, body: bytes) -> None:
        # Only a 401 response has a challenge.
        challenge = _parse_challenge(response.headers.get("www-authenticate", ""))
        challenge = challenge or self._challenge
        if challenge is not None:
            await self._log_in(challenge, await self._read_login())

    async def _read_login(self) -> Login:
        if self._auth_file is None:
            return NO_LOGIN
        text = await read_credentials_file(self._auth_file, "gateway.oci_auth_file", "docker login")
        return find_login(text, self._image)

    async def _log_in(self, challenge: _Challenge, login: Login) -> None:
        expires_at = math.inf
        if login.registrytoken:
            authorization = f"Bearer {login.registrytoken}"
        elif challenge.realm:
            requested_at = trio.current_time()
            token, lifetime_s = await self._fetch_token(challenge, login)
            authorization = f"Bearer {token}"
            expires_at = requested_at + lifetime_s * USED_LIFETIME_FRACTION
        else:
            authorization = login.basic_authorization
        # A token service may extend the life of a token instead of replacing it.
        if challenge.realm or authorization != self.authorization:
            self.generation += 1
        self.authorization, self._expires_at = authorization, expires_at
        self._challenge, self._login = challenge, login

    async def _fetch_token(self, challenge: _Challenge, login: Login) -> tuple[str, float]:
        """Return a bearer token and its lifetime in seconds."""
        url, params = challenge.realm, {"service": challenge.service, "scope": self._scope}
        try:
            if login.identitytoken:
                params["grant_type"] = "refresh_token"
                params["refresh_token"] = login.identitytoken
                params["client_id"] = "gossipcache"
                headers = {"content-type": "application/x-www-form-urlencoded"}
                form = urlencode(params).encode()
                data, _ = await self._client.read(url, ANONYMOUS, headers, content=form)
            else:
                url += f"{'&' if '?' in url else '?'}{urlencode(params)}"
                data, _ = await self._client.read(url, OriginAuth(login.basic_authorization))
        except NotFound as error:  # It would pass for the deletion of the image.
            raise self._client.make_invalid_response_error(error.message) from error
        granted = self._client.decode_json(data, _TokenResponse)
        token = granted.token or granted.access_token
        if not re.fullmatch("[!-~]+", token):
            raise self._client.make_invalid_response_error("it has not granted a token")
        return token, granted.expires_in or DEFAULT_TOKEN_LIFETIME_S


def _parse_challenge(header: str) -> _Challenge | None:
    """Return the Bearer challenge of a WWW-Authenticate header, or else its Basic one."""
    _, *parts = _SCHEME_PATTERN.split(header)
    texts = dict(zip(map(str.lower, parts[::2]), parts[1::2], strict=True))
    found = _PARAM_PATTERN.findall(texts.get("bearer", ""))
    params = {name.lower(): quoted or bare for name, quoted, bare in found}
    if params.get("realm"):
        return _Challenge(params["realm"], params.get("service", ""))
    return _Challenge("", "") if "basic" in texts else None
