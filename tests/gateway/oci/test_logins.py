"""Tests for the choice of a login from a login file."""

import json

import pytest

from gossipcache.errors import UsageError
from gossipcache.gateway.oci.logins import NO_LOGIN, find_login


@pytest.mark.parametrize(
    ("keys", "image", "expected"),
    [
        (["host", "host/team", "host/team/app"], "host/team/app", "host/team/app"),
        (["host", "host/team", "host/other"], "host/team/app", "host/team"),
        (["host/team", "host"], "host/teammate/app", "host"),
        (["host/team"], "host/other/app", ""),
        (["host:5000"], "host/app", ""),
        (["host", "https://host"], "host/app", "host"),
        (["https://host/team"], "host/other/app", "https://host/team"),
        (["host/v2/"], "host/app", "host/v2/"),
        (["https://index.docker.io/v1/"], "docker.io/library/app", "https://index.docker.io/v1/"),
        (["registry-1.docker.io"], "docker.io/library/app", "registry-1.docker.io"),
    ],
)
def test_find_login_returns_most_specific(keys: list[str], image: str, expected: str) -> None:
    text = json.dumps({"auths": {key: {"username": key} for key in keys}})
    assert find_login(text, image).username == expected


def test_find_login_skips_entry_of_credential_helper() -> None:
    text = json.dumps({"auths": {"host/team": {}, "host": {"auth": "dXNl\ncjpw\n"}}})
    assert find_login(text, "host/team/app").basic_authorization == "Basic dXNlcjpw"


@pytest.mark.parametrize("text", ['{"credsStore": "desktop"}', '{"auths": null}'])
def test_find_login_returns_none_when_file_has_no_logins(text: str) -> None:
    assert find_login(text, "host/app") == NO_LOGIN


def test_find_login_raises_usage_error_when_file_is_not_json() -> None:
    with pytest.raises(UsageError):
        find_login("user:password", "host/app")
