"""Tests for `cluster`, `join`, `members` and `ring`."""

import time
from pathlib import Path
from typing import Any

import pytest

from gossipcache.auth.invites import (
    SIGNED_CLAIMS_BYTES,
    InviteToken,
    format_invite_token,
    parse_invite_token,
)
from gossipcache.cli.options import read_token_argument
from gossipcache.home.directory import Home
from gossipcache.home.identity import read_credentials
from gossipcache.home.private_files import write_private_file
from gossipcache.model.ids import Address
from tests.cli.conftest import FakeTerminal, RunCli
from tests.embedded import ROOT_SEED, EmbeddedDaemon

UNREACHABLE_TOKEN = format_invite_token(
    InviteToken(bytes(32), bytes(12), bytes(SIGNED_CLAIMS_BYTES), (Address("127.0.0.1", 1),))
)


def test_members_lists_nodes_and_times_out_on_unmet_expect(
    run: RunCli, daemon: EmbeddedDaemon
) -> None:
    result = run("--json", "members", "--expect", "1", "--timeout", "10s")
    (member,) = result.json["members"]
    assert {"id", "name", "address", "state", "roles", "incarnation", "zone"} <= set(member)
    assert run("members", "--expect", "3", "--timeout", "100ms").code == 5


@pytest.mark.parametrize(
    ("settings", "columns"),
    [({}, []), ({"zone": "east"}, ["ZONE"]), ({"roles": ("scheduler",)}, ["ROLES"])],
)
def test_members_shows_roles_and_zones_only_when_set(
    run: RunCli, home: Home, settings: dict[str, object], columns: list[str]
) -> None:
    with EmbeddedDaemon(home, settings):
        header = run("members").out.splitlines()[0]
    assert header.split() == ["MACHINE", "ADDRESS", "STATE", *columns, "ID"]


@pytest.mark.slow
def test_members_describes_machine_as_status_does(run: RunCli, daemon: EmbeddedDaemon) -> None:
    daemon.add_peer()

    def find_row(command: str) -> list[str]:
        return next(row.split() for row in run(command).out.splitlines() if row.startswith("peer"))

    name, address, state, *_cache = find_row("status")
    assert find_row("members")[:3] == [name, address, state]
    assert state == "online"


def test_members_exits_4_when_node_never_starts(run: RunCli) -> None:
    assert run("members", "--expect", "1", "--timeout", "100ms").code == 4
    assert run("members").code == 4


def test_ring_shows_record_owner(run: RunCli, daemon: EmbeddedDaemon) -> None:
    result = run("--json", "ring")
    assert set(result.json) == {"digest", "schedulers", "owner", "replicas"}
    assert run("--json", "ring", "-i", "x", "-t", "t").json["owner"] == daemon.node_id
    assert "owner main" in run("ring", "x").out


def test_join_rejects_mistyped_token_before_connecting(run: RunCli, home: Home) -> None:
    code = UNREACHABLE_TOKEN
    result = run("join", code[:20] + ("b" if code[20] != "b" else "c") + code[21:])
    assert result.code == 2
    assert "invite" in result.err
    assert read_credentials(home) is None


def test_join_exits_4_when_scheduler_is_unreachable(run: RunCli, home: Home) -> None:
    result = run("join", UNREACHABLE_TOKEN)
    assert result.code == 4
    assert "127.0.0.1:1" in result.err
    assert read_credentials(home) is None


def add_member(run: RunCli, founder: EmbeddedDaemon) -> tuple[EmbeddedDaemon, str]:
    """Admit "build-7", which may write under "models/". Return it and the id of its invite."""
    invite = run("--json", "cluster", "invite", "--write", "models/").json
    return founder.add_peer("build-7", invite["code"]), invite["invite"]


def show_settings(run: RunCli) -> Any:
    return run("--json", "cluster", "settings", "show").json


def test_invite_output_is_accepted_by_join(
    run: RunCli, founder: EmbeddedDaemon, tmp_path: Path
) -> None:
    result = run("cluster", "invite")
    assert result.out.startswith("gossipcache join ")
    assert "cluster revoke" in result.err
    (tmp_path / "file").write_text(f"run this command:\n  {result.out}")
    invite = parse_invite_token(read_token_argument(str(tmp_path / "file")).strip())
    assert invite.addresses == (founder.node.address,)
    path = tmp_path / "my code"
    assert run("cluster", "invite", "-O", str(path)).out == f"gossipcache join '{path}'\n"


@pytest.mark.parametrize(
    ("options", "role", "ttl_s", "prefixes"),
    [
        ("", "auto", 3600, []),
        ("--role scheduler --ttl none", "scheduler", None, []),
        ("--read-only", "peer", 30 * 86_400, []),
        ("--write jobs/", "peer", 30 * 86_400, ["jobs/"]),
    ],
)
def test_invite_is_trusted_and_short_unless_it_is_narrowed(
    run: RunCli,
    founder: EmbeddedDaemon,
    options: str,
    role: str,
    ttl_s: int | None,
    prefixes: list[str],
) -> None:
    invite = run("--json", "cluster", "invite", *options.split()).json
    assert invite["role"] == role
    assert invite["ends_at"] == (ttl_s and pytest.approx(time.time() + ttl_s, abs=120))
    assert [grant["prefix"] for grant in show_settings(run)["grants"]] == prefixes
    assert ("is trusted" in run("cluster", "invite", *options.split()).err) == (role != "peer")


@pytest.mark.parametrize("options", ["--role peer", "--role auto --read-only"])
def test_invite_exits_2_when_role_is_invalid(run: RunCli, options: str) -> None:
    assert run("cluster", "invite", *options.split()).code == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_sole_copy", "answer", "option", "code"),
    [(False, "", "", 0), (True, "n", "", 130), (True, "y", "", 0), (True, "", "-y", 0)],
)
def test_revoke_prompts_when_node_has_sole_copies(
    run: RunCli,
    founder: EmbeddedDaemon,
    monkeypatch: pytest.MonkeyPatch,
    has_sole_copy: bool,
    answer: str,
    option: str,
    code: int,
) -> None:
    member, _ = add_member(run, founder)
    if has_sole_copy:
        member.put("models/a", b"data")
    monkeypatch.setattr("sys.stdin", FakeTerminal(f"{answer}\nn\n"))
    result = run("cluster", "revoke", "build-7", *option.split())
    assert result.code == code
    assert ("models/a" in result.err) == has_sole_copy
    assert ("revoked build-7" in result.out) == (code == 0)
    assert (member.node_id in show_settings(run)["revoked_nodes"]) == (code == 0)


@pytest.mark.slow
def test_revoke_with_nodes_warns_about_sole_copies(run: RunCli, founder: EmbeddedDaemon) -> None:
    member, invite = add_member(run, founder)
    member.put("models/a", b"data")
    assert "models/a" not in run("cluster", "revoke", invite).err
    assert "models/a" in run("cluster", "revoke", invite, "--with-nodes").err


@pytest.mark.slow
@pytest.mark.parametrize(("answer", "is_closed"), [("y", True), ("n", False)])
def test_revoke_offers_to_close_invite_of_node(
    run: RunCli,
    founder: EmbeddedDaemon,
    monkeypatch: pytest.MonkeyPatch,
    answer: str,
    is_closed: bool,
) -> None:
    _, invite = add_member(run, founder)
    monkeypatch.setattr("sys.stdin", FakeTerminal(f"{answer}\n"))
    result = run("cluster", "revoke", "build-7")
    assert (invite in show_settings(run)["closed_invites"]) == is_closed
    assert (f"cluster revoke {invite}" in result.err) != is_closed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "answers", "expected"),
    [
        ((), "y\ny\nn\n", (True, False)),
        ((), "y\nn\ny\n", (False, True)),
        (("-y",), "", (False, False)),
        (("-y", "--keep-grants", "--readmit-revoked"), "", (True, True)),
    ],
)
def test_recover_keeps_grants_and_revoked_members_only_when_confirmed(
    run: RunCli,
    founder: EmbeddedDaemon,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
    answers: str,
    expected: tuple[bool, bool],
) -> None:
    add_member(run, founder)
    run("cluster", "revoke", "build-7")
    write_private_file(tmp_path / "key", ROOT_SEED.hex().encode())
    monkeypatch.setattr("sys.stdin", FakeTerminal(answers))
    result = run("cluster", "recover", str(tmp_path / "key"), *options)
    assert result.code == 0
    assert (
        bool(show_settings(run)["grants"]),
        "build-7" in result.out.split("signing key")[1],
    ) == expected
    assert ("models/" not in result.err, "build-7" not in result.err) == expected


def test_recover_refuses_to_trust_member_by_name(run: RunCli, tmp_path: Path) -> None:
    write_private_file(tmp_path / "key", b"00" * 32)
    assert run("cluster", "recover", str(tmp_path / "key"), "--trust", "build-7").code == 2


def test_join_prompts_for_token_when_it_is_omitted(
    run: RunCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run("join").code == 2
    monkeypatch.setattr("sys.stdin", FakeTerminal(""))
    monkeypatch.setattr("click.termui.hidden_prompt_func", lambda _prompt: UNREACHABLE_TOKEN)
    assert run("join").code == 4
