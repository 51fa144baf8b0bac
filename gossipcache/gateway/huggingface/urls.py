"""Parse and build the URLs of the Hub API."""

import re
from collections.abc import Sequence

from gossipcache.errors import NotFound
from gossipcache.gateway.huggingface.commits import (
    Repository,
)
from gossipcache.httpd.exchange import HttpRequest

UNKNOWN_PATH_HINT = "files are served under /cache/, and container images under /v2/"
_REPO_KINDS = ("models", "datasets", "spaces", "kernels")
_REPO_ACTION_PATTERN = re.compile(
    "auth-check|branch|commits?|info|paths-info|preupload|refs|resolve|revision|tag|tree"
    "|xet-(read|write)-token"
)
"""The path segments that can follow a repository id."""
_FINAL_ACTIONS = ("auth-check", "refs")
"""The actions that can end a path. The others are followed by a revision or a path."""
_REPO_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,95}")


def parse_repo_path(request: HttpRequest) -> tuple[Repository, str, Sequence[str]]:
    """Split a URL path into the repository, the action and the remaining segments."""
    kind, parts = "models", request.path
    if parts[0] == "api":
        kind, parts = (parts[1], parts[2:]) if len(parts) > 1 else ("", ())
    elif parts[0] in _REPO_KINDS:
        kind, parts = parts[0], parts[1:]
    id_length = 2 if _has_owner(parts) else 1
    names, (action, *rest) = parts[:id_length], parts[id_length:] or ("revision",)
    is_valid = kind in _REPO_KINDS and names and all(map(_REPO_NAME_PATTERN.fullmatch, names))
    # The model `datasets/squad` would share its cached responses with the dataset `squad`.
    if not is_valid or (kind == "models" and names[0] in _REPO_KINDS):
        raise NotFound(f"no such path: /{'/'.join(request.path)}", UNKNOWN_PATH_HINT)
    return Repository(kind, "/".join(names).removesuffix(".git")), action, rest


def _has_owner(parts: Sequence[str]) -> bool:
    """Return whether the id that begins `parts` has an owner. A few old ones, like `gpt2`, do not.

    A repository may be called like an action, as in `OWNER/info`.
    """
    match parts:
        case (_, name):
            return name not in _FINAL_ACTIONS
        case (_, name, following, *_) if _REPO_ACTION_PATTERN.fullmatch(name):
            return _REPO_ACTION_PATTERN.fullmatch(following) is not None
    return len(parts) > 1


def build_api_url(request: HttpRequest, repository: Repository, endpoint: str) -> str:
    """Return the URL of a repository's endpoint on the gateway that `request` has reached."""
    return f"{request.base_url}/api/{repository.kind}/{repository.id}/{endpoint}"


def parse_bool_param(text: str | None) -> bool:
    return (text or "").lower() in ("true", "1")
