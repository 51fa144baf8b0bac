"""Tests for the paths of the Hub API."""

import pytest

from gossipcache.gateway.huggingface.urls import parse_repo_path
from gossipcache.httpd.exchange import HttpRequest


@pytest.mark.parametrize(
    ("path", "name", "action"),
    [
        ("api/models/me/info", "me/info", "revision"),
        ("api/datasets/me/commits", "datasets/me/commits", "revision"),
        ("api/models/me/tree/tree/main", "me/tree", "tree"),
        ("api/models/me/info/auth-check", "me/info", "auth-check"),
        ("me/resolve/resolve/main/file", "me/resolve", "resolve"),
        ("api/models/gpt2", "gpt2", "revision"),
        ("api/models/gpt2/refs", "gpt2", "refs"),
        ("api/models/gpt2/auth-check", "gpt2", "auth-check"),
        ("api/models/gpt2/tree/main", "gpt2", "tree"),
        ("kernels/me/attention/resolve/main/file", "kernels/me/attention", "resolve"),
    ],
)
def test_parse_repo_path_tells_name_from_action(path: str, name: str, action: str) -> None:
    request = HttpRequest("GET", tuple(path.split("/")), (), {}, None)
    repository, found, _ = parse_repo_path(request)
    assert (repository.path, found) == (name, action)
