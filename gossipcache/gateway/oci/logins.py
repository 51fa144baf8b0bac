"""Find the login for an image in a file that `docker login` or `skopeo login` has written.

See containers-auth.json(5), which extends Docker's `config.json` with a login for each namespace.
"""

import re
from base64 import b64encode

import msgspec

from gossipcache.errors import UsageError
from gossipcache.httpd.exchange import decode_json
from gossipcache.model.ids import list_parent_names

DOCKER_HUB = "docker.io"
_DOCKER_HUB_ALIASES = frozenset(("index.docker.io", "registry-1.docker.io"))


class Login(msgspec.Struct, frozen=True):
    """One entry of the file. It is empty if a credential helper has the secret."""

    auth: str = ""
    """`USERNAME:PASSWORD` in Base64."""
    username: str = ""
    password: str = ""
    identitytoken: str = ""
    """An OAuth 2 refresh token, for the registry's token service."""
    registrytoken: str = ""
    """A bearer token, for the registry itself."""

    @property
    def basic_authorization(self) -> str:
        """The value of the Authorization header, or empty without a username."""
        encoded = "".join(self.auth.split())  # base64(1) wraps its lines.
        if not encoded and self.username:
            encoded = b64encode(f"{self.username}:{self.password}".encode()).decode()
        return encoded and f"Basic {encoded}"


NO_LOGIN = Login()


class _LoginFile(msgspec.Struct):
    auths: dict[str, Login] | None = None


def find_login(text: str, image: str) -> Login:
    """Return the most specific login for `HOST/REPOSITORY`, or `NO_LOGIN`.

    Raises `UsageError` if `text` is not a login file.
    """
    try:
        logins = decode_json(text.encode(errors="replace"), _LoginFile).auths or {}
    except msgspec.DecodeError as error:
        raise UsageError(
            f"cannot read gateway.oci_auth_file: {error}", "create it with 'docker login'"
        ) from error
    usable = {key: login for key, login in logins.items() if login != NO_LOGIN}
    # A key that is spelled exactly takes precedence.
    by_scope = {_normalize_key(key): login for key, login in usable.items()} | usable
    for scope in (image, *list_parent_names(image)):
        if scope in by_scope:
            return by_scope[scope]
    return NO_LOGIN


def _normalize_key(key: str) -> str:
    """Return the `HOST[/NAMESPACE]` of a key. Docker's URLs stand for an entire registry."""
    _, separator, name = key.lower().rpartition("://")
    host, _, namespace = name.partition("/")
    if host in _DOCKER_HUB_ALIASES:
        host = DOCKER_HUB
    if separator or re.fullmatch("(v[12]/)?", namespace):
        return host
    return f"{host}/{namespace.removesuffix('/')}"
