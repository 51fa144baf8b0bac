"""Tests for signing and verifying member records and accusations."""

import msgspec
import pytest
from msgspec.structs import replace

from gossipcache.dht.membership.member import (
    MAX_INCARNATION,
    MAX_MEMBER_RECORD_BYTES,
    GossipVerifier,
    MemberProfile,
    compute_boot_incarnation,
    next_boot_incarnation,
    sign_accusation,
)
from gossipcache.errors import IntegrityError, ProtocolError
from gossipcache.model.ids import Address
from gossipcache.model.setting_types import MAX_ZONE_BYTES
from gossipcache.protocol.codec import decode, encode_unchecked
from gossipcache.protocol.messages.membership import MEMBER_DOMAIN, MemberRecord
from gossipcache.protocol.policy import MAX_ADMISSION_BYTES
from gossipcache.protocol.signing import Signed
from tests.dht.membership.harness import CLUSTER_ID, make_profile
from tests.fakes.identities import identity, node_id

VERIFIER = GossipVerifier(CLUSTER_ID)


def test_record_round_trip() -> None:
    member = make_profile(1).sign_record(identity(1), 77, "active")
    assert VERIFIER.verify_record(member.record) == member
    assert member.node_id == node_id(1)
    assert (member.state, member.is_live, member.is_on_ring) == ("alive", True, True)


@pytest.mark.parametrize(
    ("phase", "state", "owns"),
    [
        ("joining", "alive", False),
        ("active", "alive", True),
        ("active", "suspect", True),
        ("active", "dead", False),
        ("left", "left", False),
    ],
)
def test_is_on_ring_depends_on_phase_and_state(phase: str, state: str, owns: bool) -> None:
    member = make_profile(1).sign_record(identity(1), 1, phase)  # type: ignore[arg-type]
    assert member.with_state(state).is_on_ring is owns  # type: ignore[arg-type]


def test_member_without_scheduler_role_is_not_on_ring() -> None:
    only_peer = MemberProfile(CLUSTER_ID, "p", Address("10.0.0.1", 1), frozenset(("peer",)))
    assert not only_peer.sign_record(identity(1), 1, "active").is_on_ring


def test_verify_record_rejects_tampering() -> None:
    record = make_profile(1).sign_record(identity(1), 77, "active").record
    altered = record.payload.replace(b"node-1", b"node-2")
    with pytest.raises(IntegrityError):
        VERIFIER.verify_record(msgspec.structs.replace(record, payload=altered))
    with pytest.raises(IntegrityError):
        VERIFIER.verify_record(msgspec.structs.replace(record, key=identity(2).public_key))


def test_verify_record_rejects_wrong_domain_cluster_or_address() -> None:
    payload = make_profile(1).sign_record(identity(1), 77, "active").record.payload
    with pytest.raises(IntegrityError):
        VERIFIER.verify_record(identity(1).sign(b"something else", payload))
    valid = MemberProfile(CLUSTER_ID, "n", Address("10.0.0.1", 1), frozenset())
    VERIFIER.verify_record(valid.sign_record(identity(1), 1, "active").record)
    elsewhere = MemberProfile(b"another!", "n", Address("10.0.0.1", 1), frozenset())
    with pytest.raises(IntegrityError):
        VERIFIER.verify_record(elsewhere.sign_record(identity(1), 1, "active").record)
    portless = MemberProfile(CLUSTER_ID, "n", Address("localhost", 0), frozenset())
    with pytest.raises(IntegrityError, match="address"):
        VERIFIER.verify_record(portless.sign_record(identity(1), 1, "active").record)


@pytest.mark.parametrize(
    "host",
    [
        "",
        "0",
        "127.1",
        "dns:a.example.com",
        "..",
        "\0",
        "10.0.0.1\0",
        "é" * 20,
        "fe80::1%lo",
        "0.0.0.0",
        "ff02::1",
    ],
)
def test_verify_record_requires_unicast_address_or_host_name(host: str) -> None:
    named = MemberProfile(
        CLUSTER_ID, "n", Address("a.example", 1), frozenset(), alternate_hosts=(host,)
    )
    with pytest.raises(IntegrityError, match="unicast"):
        VERIFIER.verify_record(named.sign_record(identity(1), 1, "active").record)


def test_verify_record_rejects_control_characters_in_name() -> None:
    for name in ("\x1b[2J", "a\nb", "\u202e"):
        member = MemberProfile(CLUSTER_ID, name, Address("10.0.0.1", 1), frozenset())
        with pytest.raises(IntegrityError):
            VERIFIER.verify_record(member.sign_record(identity(1), 1, "active").record)


def test_verify_record_validates_zone() -> None:
    def read(zone: str) -> str:
        made = MemberProfile(CLUSTER_ID, "n", Address("10.0.0.1", 1), frozenset(), zone=zone)
        return VERIFIER.verify_record(made.sign_record(identity(1), 1, "active").record).zone

    assert read("rack 7") == "rack 7"
    assert read("") == ""
    with pytest.raises(IntegrityError):
        read("\x1b[2J")
    # Bypass the sender's bounds check, so that the receiver's is exercised.
    valid = decode(
        make_profile(1).sign_record(identity(1), 1, "active").record.payload, MemberRecord
    )
    payload = encode_unchecked(replace(valid, zone="z" * (MAX_ZONE_BYTES + 1)))
    with pytest.raises(ProtocolError):
        VERIFIER.verify_record(identity(1).sign(MEMBER_DOMAIN, payload))


def test_largest_record_fits_payload_limit() -> None:
    longest = MemberProfile(
        CLUSTER_ID,
        "ñ" * 32,
        Address("2001:db8:1111:2222:3333:4444:5555:6666%en0", 65535),
        frozenset(("peer", "scheduler")),
        bytes(MAX_ADMISSION_BYTES),
        "ü" * (MAX_ZONE_BYTES // 2),
        ("2001:db8:1111:2222:3333:4444:5555:6666",) * 3,
        "failing",
        build="f" * 16,
    )
    member = longest.sign_record(identity(1), MAX_INCARNATION, "joining")
    assert len(member.record.payload) <= MAX_MEMBER_RECORD_BYTES


def test_verify_record_rejects_malformed_payload() -> None:
    for payload in (b"", b"\x80", b"\xff", bytes(1000)):
        with pytest.raises(ProtocolError):
            VERIFIER.verify_record(identity(1).sign(b"gossipcache/member/1", payload))


def test_verify_accusation_rejects_tampering_and_wrong_key() -> None:
    accusation = sign_accusation(identity(1), CLUSTER_ID, node_id(2), 5, "suspect")
    VERIFIER.verify_accusation(accusation, identity(1).public_key)
    for change in ({"incarnation": 6}, {"verdict": "dead"}, {"subject": node_id(3)}):
        with pytest.raises(IntegrityError):
            VERIFIER.verify_accusation(
                msgspec.structs.replace(accusation, **change),
                identity(1).public_key,
            )
    with pytest.raises(IntegrityError):
        VERIFIER.verify_accusation(accusation, identity(3).public_key)


def test_long_name_is_truncated_at_character_boundary() -> None:
    member = MemberProfile(CLUSTER_ID, "ñ" * 60, Address("10.0.0.1", 1), frozenset()).sign_record(
        identity(1), 1, "active"
    )
    assert member.name == "ñ" * 32


def test_verifier_cache_is_bounded() -> None:
    verifier = GossipVerifier(CLUSTER_ID, cache_size=2)
    records: list[Signed] = [
        make_profile(n).sign_record(identity(n), 1, "active").record for n in range(4)
    ]
    for record in records * 2:
        verifier.verify_record(record)
    assert verifier.verify_count == 8
    for record in records[-2:]:
        verifier.verify_record(record)
    assert verifier.verify_count == 8


def test_incarnation_increases_with_each_boot() -> None:
    first = compute_boot_incarnation(1_800_000_000.0)
    assert compute_boot_incarnation(1_800_000_000.001) > first + 1000
    assert next_boot_incarnation(first + 5) > first + 5
    assert next_boot_incarnation(first + 5) >> 32 == (first >> 32) + 1
    assert 0 < compute_boot_incarnation(0) < first < compute_boot_incarnation(1e12) < 2**63
