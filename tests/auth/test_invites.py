"""Codes survive chat programs, and tokens cannot be made or changed by others."""

from __future__ import annotations

import pytest

from gossipcache.auth.invites import (
    ROLE_PEER,
    ROLE_SCHEDULER,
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
TOKEN = sign_invite_claims(KEY, INVITE, ROLE_PEER, NOW + 86400)
CODE = format_invite_token(b"r" * 32, TOKEN, ADDRESSES)


@pytest.mark.parametrize(
    "text",
    [CODE, CODE.upper(), f" {CODE[:30]}\n{CODE[30:60]} {CODE[60:]}\n", CODE.replace("-", "")],
)
def test_a_code_is_read_however_it_was_copied(text: str) -> None:
    code = parse_invite_token(text)
    assert (code.root_hash, code.token, code.addresses) == (b"r" * 16, TOKEN, ADDRESSES)


def test_one_ipv4_address_gives_a_short_code() -> None:
    assert len(format_invite_token(bytes(32), TOKEN, ADDRESSES[:1])) < 90


def test_a_name_that_is_too_long_for_a_code_is_refused() -> None:
    longest = ".".join(["a" * 63, "b" * 63])
    code = format_invite_token(bytes(32), TOKEN, [Address(longest, 1)])
    assert parse_invite_token(code).addresses == (Address(longest, 1),)
    for name in (f"{longest}.c", "a" * 64):
        with pytest.raises(UsageError, match="too long"):
            format_invite_token(bytes(32), TOKEN, [Address(name, 1)])


@pytest.mark.parametrize("place", range(3, len(CODE), 7))
def test_a_wrong_letter_is_found(place: int) -> None:
    letter = "b" if CODE[place] != "b" else "c"
    with pytest.raises(UsageError, match="mistyped"):
        parse_invite_token(CODE[:place] + letter + CODE[place + 1 :])


@pytest.mark.parametrize(
    "text", ["", "gc1-", "gc1", CODE[:-4], "x" + CODE, "gc1-äöü", "gc2" + CODE[3:]]
)
def test_what_is_no_code_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse_invite_token(text)


def test_a_token_says_invite_and_roles_until_its_end() -> None:
    token = verify_invite_claims(TOKEN, KEY, NOW + 86399)
    assert (token.invite, token.roles) == (INVITE, ROLE_PEER)
    with pytest.raises(NotPermitted, match="expired"):
        verify_invite_claims(TOKEN, KEY, NOW + 86461)
    endless = sign_invite_claims(KEY, INVITE, ROLE_SCHEDULER, None)
    assert verify_invite_claims(endless, KEY, 2**33).roles == ROLE_SCHEDULER


def test_a_changed_token_is_refused() -> None:
    for place in range(len(TOKEN)):
        changed = bytearray(TOKEN)
        changed[place] ^= 1
        with pytest.raises(NotPermitted, match="no longer valid"):
            verify_invite_claims(bytes(changed), KEY, NOW)
    for token, key in ((TOKEN, Identity(b"x" * 32)), (b"", KEY), (TOKEN[:-1], KEY)):
        with pytest.raises(NotPermitted, match="no longer valid"):
            verify_invite_claims(token, key, NOW)
