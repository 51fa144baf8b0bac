"""Tests for formatting, parsing and authenticating invite tokens."""

from collections.abc import Sequence

import pytest

from gossipcache.auth.invites import (
    InviteClaims,
    InviteRole,
    InviteToken,
    format_invite_token,
    parse_invite_token,
    sign_invite_claims,
    verify_invite_claims,
)
from gossipcache.errors import NotPermitted, UsageError
from gossipcache.model.ids import Address
from gossipcache.protocol.signing import Identity

KEY = Identity(b"k" * 32)
NOW = 1_800_000_000.0
INVITE = b"12345"
ADDRESSES = (Address("10.0.0.1", 7101), Address("2001:db8::1", 1), Address("host", 65535))
CLAIMS = InviteClaims(INVITE, InviteRole.PEER, NOW + 86400, max_uses=8)
TOKEN = sign_invite_claims(KEY, CLAIMS)


def format_token(addresses: Sequence[Address]) -> str:
    return format_invite_token(InviteToken(b"r" * 32, b"k" * 12, TOKEN, tuple(addresses)))


INVITE_TEXT = format_token(ADDRESSES)


@pytest.mark.parametrize(
    "text",
    [
        INVITE_TEXT,
        INVITE_TEXT.upper(),
        f" {INVITE_TEXT[:30]}\n{INVITE_TEXT[30:60]} {INVITE_TEXT[60:]}\n",
        INVITE_TEXT.replace("-", ""),
    ],
)
def test_parse_invite_token_ignores_case_and_whitespace(text: str) -> None:
    assert parse_invite_token(text) == InviteToken(b"r" * 16, b"k" * 12, TOKEN, ADDRESSES)


def test_invite_token_is_short_with_one_ipv4_address() -> None:
    assert len(format_token(ADDRESSES[:1])) <= 110


def test_format_invite_token_rejects_overlong_host_name() -> None:
    longest = ".".join(["a" * 63, "b" * 63])
    code = format_token([Address(longest, 1)])
    assert parse_invite_token(code).addresses == (Address(longest, 1),)
    for name in (f"{longest}.c", "a" * 64):
        with pytest.raises(UsageError, match=name):
            format_token([Address(name, 1)])


@pytest.mark.parametrize("index", range(3, len(INVITE_TEXT), 7))
def test_parse_invite_token_detects_typo(index: int) -> None:
    letter = "b" if INVITE_TEXT[index] != "b" else "c"
    with pytest.raises(UsageError, match="mistyped"):
        parse_invite_token(INVITE_TEXT[:index] + letter + INVITE_TEXT[index + 1 :])


@pytest.mark.parametrize(
    "text",
    ["", "gc1-", "gc1", INVITE_TEXT[:-4], "x" + INVITE_TEXT, "gc1-äöü", "gc2" + INVITE_TEXT[3:]],
)
def test_parse_invite_token_rejects_malformed_text(text: str) -> None:
    with pytest.raises(UsageError):
        parse_invite_token(text)


def test_invite_claims_are_valid_until_expiry() -> None:
    assert verify_invite_claims(TOKEN, KEY, NOW + 86399) == CLAIMS
    with pytest.raises(NotPermitted, match="expired"):
        verify_invite_claims(TOKEN, KEY, NOW + 86461)
    non_expiring = sign_invite_claims(KEY, InviteClaims(INVITE, InviteRole.SCHEDULER))
    assert verify_invite_claims(non_expiring, KEY, 2**33).role == InviteRole.SCHEDULER


def test_verify_invite_claims_rejects_tampered_token() -> None:
    verify_invite_claims(TOKEN, KEY, NOW)
    for index in range(len(TOKEN)):
        tampered = bytearray(TOKEN)
        tampered[index] ^= 1
        with pytest.raises(NotPermitted):
            verify_invite_claims(bytes(tampered), KEY, NOW)
    for token, key in ((TOKEN, Identity(b"x" * 32)), (b"", KEY), (TOKEN[:-1], KEY)):
        with pytest.raises(NotPermitted):
            verify_invite_claims(token, key, NOW)
