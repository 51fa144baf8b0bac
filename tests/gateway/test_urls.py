"""Tests for the URL of a request, as every listener parses it."""

import h11
import pytest

from gossipcache.httpd.exchange import HttpRequest, parse_request


def parse(target: str, headers: dict[str, str]) -> HttpRequest:
    # Only HTTP/1.0 may omit Host.
    head = h11.Request(
        method="OPTIONS", target=target, headers=list(headers.items()), http_version="1.0"
    )
    return parse_request(head, None, "http")


@pytest.mark.parametrize(
    ("url", "host", "target"),
    [
        ("http://cache:7811/a%2Fb/?c=http://d/", "cache:7811", "/a%2Fb/?c=http://d/"),
        ("HTTPS://[::1]:80//a", "[::1]:80", "//a"),
        ("http://cache", "cache", "/"),
        ("http://cache?a=/b", "cache", "/?a=/b"),
    ],
)
def test_whole_url_equals_its_path_with_its_host(url: str, host: str, target: str) -> None:
    assert parse(url, {"host": "other"}) == parse(url, {}) == parse(target, {"host": host})


@pytest.mark.parametrize("target", ["*", "//localhost/a", "/http://localhost/", "ftp://localhost/"])
def test_other_target_leaves_host_unchanged(target: str) -> None:
    request = parse(target, {"host": "other"})
    assert (request.target, request.headers["host"]) == (target, "other")


@pytest.mark.parametrize("host", ["", "localhost:80@evil", "evil@localhost", "localhost#.evil"])
def test_whole_url_is_refused_when_host_is_malformed(host: str) -> None:
    with pytest.raises(h11.RemoteProtocolError):
        parse(f"http://{host}/a", {"host": "localhost"})


@pytest.mark.parametrize(
    ("headers", "base_url"),
    [
        ({"host": "[::1]:7811"}, "http://[::1]:7811"),
        ({"host": "cache", "x-forwarded-proto": "https, http"}, "https://cache"),
        ({"host": "cache", "x-forwarded-host": "cache"}, "http://cache"),
        ({"host": "cache", "x-forwarded-host": "evil"}, ""),
        ({"host": "cache", "x-forwarded-proto": "https://evil/?"}, ""),
        ({"host": "cache@evil"}, ""),
        ({}, ""),
    ],
)
def test_base_url_is_given_only_when_known(headers: dict[str, str], base_url: str) -> None:
    assert parse("/", headers).base_url == base_url
