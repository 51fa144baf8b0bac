"""Tests for `cluster`, `join`, `members` and `ring`."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from gossipcache.auth.invites import (
    SIGNED_CLAIMS_BYTES,
    InviteRole,
    InviteToken,
    format_invite_token,
)
from gossipcache.cli.options import read_token_argument
from gossipcache.home.directory import Home, write_private_file
from gossipcache.model.ids import Address
from gossipcache.model.results import GrantInfo, NamedNode
from tests.cli.conftest import FakeTerminal, RunCli
from tests.fakes.node import NODE_ID
from tests.fakes.served import FakeDaemon

UNREACHABLE_TOKEN = format_invite_token(
    InviteToken(bytes(32), bytes(12), bytes(SIGNED_CLAIMS_BYTES), (Address("127.0.0.1", 1),))
)


def test_members_lists_nodes_and_times_out_on_unmet_expect(run: RunCli, daemon: FakeDaemon) -> None:
    result = run("--json", "members", "--expect", "1", "--timeout", "10s")
    (member,) = result.json["members"]
    assert {"id", "name", "address", "state", "roles", "incarnation", "zone"} <= set(member)
    assert run("members", "--expect", "3", "--timeout", "1s").code == 5


def test_members_table_omits_incarnation(run: RunCli, daemon: FakeDaemon) -> None:
    header = run("members").out.splitlines()[0]
    assert header.split() == ["NAME", "STATE", "ADDRESS", "ROLES", "ZONE", "ID"]


def test_members_exits_4_when_node_never_starts(run: RunCli) -> None:
    assert run("members", "--expect", "1", "--timeout", "100ms").code == 4
    assert run("members").code == 4


def test_ring_shows_record_owner(run: RunCli, daemon: FakeDaemon) -> None:
    result = run("--json", "ring")
    assert set(result.json) == {"digest", "schedulers", "owner", "replicas"}
    assert run("--json", "ring", "-i", "x", "-t", "t").json["owner"] == NODE_ID
    assert "owner fake" in run("ring", "x").out


def test_join_rejects_mistyped_token_before_connecting(run: RunCli, home: Home) -> None:
    code = UNREACHABLE_TOKEN
    result = run("join", code[:20] + ("b" if code[20] != "b" else "c") + code[21:])
    assert result.code == 2
    assert "invite" in result.err
    assert home.read_credentials() is None


def test_join_exits_4_when_scheduler_is_unreachable(run: RunCli, home: Home) -> None:
    result = run("join", UNREACHABLE_TOKEN)
    assert result.code == 4
    assert "127.0.0.1:1" in result.err
    assert home.read_credentials() is None


def test_invite_output_is_accepted_by_join(run: RunCli, daemon: FakeDaemon, tmp_path: Path) -> None:
    result = run("cluster", "invite")
    assert result.out == "gossipcache join gc1-code\n"
    assert "cluster revoke" in result.err
    (tmp_path / "file").write_text(f"run this command:\n  {result.out}")
    assert read_token_argument(str(tmp_path / "file")).strip() == "gc1-code"
    path = tmp_path / "my code"
    assert run("cluster", "invite", "-O", str(path)).out == f"gossipcache join '{path}'\n"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", (InviteRole.AUTO, 3600.0)),
        ("--role scheduler --ttl none", (InviteRole.SCHEDULER, None)),
        ("--read-only", (InviteRole.PEER, 30 * 86_400.0)),
        ("--write jobs/", (InviteRole.PEER, 30 * 86_400.0, "jobs/")),
    ],
)
def test_invite_is_trusted_and_short_unless_it_is_narrowed(
    run: RunCli, daemon: FakeDaemon, options: str, expected: tuple[object, ...]
) -> None:
    result = run("cluster", "invite", *options.split())
    assert daemon.node.admin_calls == [expected]
    assert ("is trusted" in result.err) == (expected[0] != InviteRole.PEER)


@pytest.mark.parametrize("options", ["--role peer", "--role auto --read-only"])
def test_invite_exits_2_when_role_is_invalid(run: RunCli, daemon: FakeDaemon, options: str) -> None:
    assert run("cluster", "invite", *options.split()).code == 2
    assert not daemon.node.admin_calls


def test_revoke_prints_revoked_name(run: RunCli, daemon: FakeDaemon) -> None:
    result = run("cluster", "revoke", "build-7")
    assert (result.code, daemon.node.admin_calls) == (0, [("build-7", False)])
    assert result.out == "revoked build-7\n"


def test_revoke_prompts_when_node_has_sole_copies(
    run: RunCli, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.node.tasks = {("model", "v1"): b"data", ("model", "v2"): b"data"}
    for name, answer, option, code in (
        ("build-7", "", "", 0), ("fake", "n", "", 130), ("fake", "y", "", 0), ("fake", "", "-y", 0)
    ):  # fmt: skip
        daemon.node.admin_calls.clear()
        monkeypatch.setattr("sys.stdin", FakeTerminal(f"{answer}\nn\n"))
        result = run("cluster", "revoke", name, *option.split())
        assert (result.code, bool(daemon.node.admin_calls)) == (code, code == 0)
        assert ("model (tag v1), model (tag v2) will" in result.err) == (name == "fake")
        assert ("Revoke fake anyway?" in result.err) == bool(answer)


def test_revoke_with_nodes_warns_about_sole_copies(
    run: RunCli, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.node.tasks = {("model", "v1"): b"data"}
    invited = [replace(member, invite="0123456789") for member in daemon.node.members()]
    monkeypatch.setattr(daemon.node, "members", lambda: tuple(invited))
    assert "model" not in run("cluster", "revoke", "0123456789").err
    result = run("cluster", "revoke", "0123456789", "--with-nodes")
    assert "model (tag v1) will become unavailable" in result.err


@pytest.mark.parametrize(("answer", "is_closed"), [("y", True), ("n", False)])
def test_revoke_offers_to_close_invite_of_node(
    run: RunCli, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch, answer: str, is_closed: bool
) -> None:
    invited = [replace(member, invite="0123456789") for member in daemon.node.members()]
    monkeypatch.setattr(daemon.node, "members", lambda: tuple(invited))
    monkeypatch.setattr("sys.stdin", FakeTerminal(f"{answer}\n"))
    result = run("cluster", "revoke", "fake")
    assert (("0123456789", False) in daemon.node.admin_calls) == is_closed
    assert ("cluster revoke 0123456789" in result.err) != is_closed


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
    daemon: FakeDaemon,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: tuple[str, ...],
    answers: str,
    expected: tuple[bool, bool],
) -> None:
    daemon.node.cluster_view = replace(
        daemon.node.cluster_view,
        grants=(GrantInfo("0123456789", "models/"),),
        revoked_members=(NamedNode("f0" * 16, "build-7"),),
    )
    write_private_file(tmp_path / "key", b"00" * 32)
    monkeypatch.setattr("sys.stdin", FakeTerminal(answers))
    result = run("cluster", "recover", str(tmp_path / "key"), *options)
    assert daemon.node.admin_calls == [(bytes(32), (), *expected)]
    assert ("models/" not in result.err, "build-7" not in result.err) == expected
    assert "laptop" in result.err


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
