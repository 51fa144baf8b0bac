"""Read the file of gateway access tokens, and reload it when it changes."""

import logging
import os
import stat
import time
from collections.abc import Iterable
from datetime import UTC, datetime
from itertools import takewhile
from math import inf

import trio

from gossipcache.errors import UsageError
from gossipcache.gateway.auth import PERMISSIONS, Token
from gossipcache.model.prefixes import check_prefix
from gossipcache.system.text import decode_typed_text, split_words, strip_quotes

MIN_TOKEN_LENGTH = 16
RELOAD_INTERVAL_S = 1.0
_OPTIONS = frozenset(("label", "prefix", "expires"))

_log = logging.getLogger(__name__)


class TokenFile:
    """The tokens in the file at `path`. Raises `UsageError` if the file is unusable."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._tokens = _read_token_file(path)
        self._error = ""
        self._reload_at = -inf
        self._lock = trio.Lock()

    async def load(self) -> list[Token]:
        """Return the tokens that are valid now."""
        if trio.current_time() >= self._reload_at:
            await self._reload()
        now = time.time()
        return [token for token in self._tokens if now < token.expires_at]

    async def _reload(self) -> None:
        """Read the file again, unless a concurrent request does.

        An unusable file leaves no valid tokens, because the edit may have been meant to revoke one.
        """
        async with self._lock:
            if trio.current_time() < self._reload_at:
                return
            try:
                tokens = await trio.to_thread.run_sync(_read_token_file, self._path)
            except UsageError as error:
                if error.message != self._error:
                    _log.error("rejecting all gateway tokens: %s", error.message)
                self._tokens, self._error = (), error.message
            else:
                if tokens != self._tokens:
                    _log.info("reloaded the gateway tokens from %s", self._path)
                self._tokens, self._error = tokens, ""
            self._reload_at = trio.current_time() + RELOAD_INTERVAL_S


def parse_token_file(text: str, name: str) -> tuple[Token, ...]:
    """Parse lines of the form `write TOKEN [label=LABEL] [prefix=PREFIX] [expires=TIME]`.

    Raises `UsageError` if the file is invalid. It quotes no word, because any may be a secret.
    """
    tokens: dict[str, Token] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = [strip_quotes(word) for word in split_words(line)]
        if not words or words[0].startswith("#"):
            continue
        source = f"line {number} of {name}"
        permission = next((item for item in PERMISSIONS if item == words[0]), None)
        if permission is None or len(words) < 2 or not words[1].isascii():
            raise UsageError(
                f"invalid {source}: expected a permission and a token",
                "use `read TOKEN` or `write TOKEN`",
            )
        secret, options = words[1], _parse_options(words[2:], source)
        if len(secret) < MIN_TOKEN_LENGTH:
            raise UsageError(
                f"the token in {source} is too short (minimum {MIN_TOKEN_LENGTH} characters)",
                "replace it with the output of `openssl rand -hex 24`",
            )
        if secret in tokens or secret.partition("=")[0] in _OPTIONS:
            raise UsageError(
                f"invalid {source}: the token is missing, or an earlier line has it too",
                "create a token with `openssl rand -hex 24`",
            )
        tokens[secret] = Token(
            permission,
            secret,
            options.get("label", f"line-{number}"),
            options.get("prefix", ""),
            _parse_expiry(options["expires"], source) if "expires" in options else inf,
        )
    if not tokens:
        raise UsageError(f"no tokens found in {name}", "add a line of the form `write TOKEN`")
    return tuple(tokens.values())


def _parse_options(words: Iterable[str], source: str) -> dict[str, str]:
    options: dict[str, str] = {}
    for word in takewhile(lambda word: not word.startswith("#"), words):
        key, _, quoted_value = word.partition("=")
        value = strip_quotes(quoted_value)
        if key not in _OPTIONS or key in options or not value:
            raise UsageError(
                f"invalid {source}: an option is unknown, repeated or empty",
                "after the token, use label=LABEL, prefix=PREFIX or expires=2027-01-31",
            )
        if not value.isprintable():
            raise UsageError(f"invalid {source}: the {key} is not UTF-8 text", "save it as UTF-8")
        if key == "prefix":
            check_prefix(value, f"prefix in {source}")
        options[key] = value
    return options


def _parse_expiry(text: str, source: str) -> float:
    try:
        expiry = datetime.fromisoformat(text)
    except ValueError:
        raise UsageError(
            f"invalid expiry in {source}", "use expires=2027-01-31 or expires=2027-01-31T18:00Z"
        ) from None
    return expiry.replace(tzinfo=expiry.tzinfo or UTC).timestamp()


def _read_token_file(path: str) -> tuple[Token, ...]:
    try:
        with open(path, "rb") as file:
            mode, data = os.fstat(file.fileno()).st_mode, file.read()
    except OSError as error:
        raise UsageError(
            f"cannot read the tokens in {path}: {error.strerror}",
            "create the file with one token per line, in the form 'write TOKEN'",
        ) from error
    # The group may have access, because Kubernetes shares a secret with a pod through its fsGroup.
    if mode & (stat.S_IROTH | stat.S_IWOTH):
        raise UsageError(
            f"token file {path} is accessible by all users (mode {stat.S_IMODE(mode):o})",
            f"run 'chmod 600 {path}'; a Kubernetes secret needs defaultMode 0440",
        )
    return parse_token_file(decode_typed_text(data, path), path)
