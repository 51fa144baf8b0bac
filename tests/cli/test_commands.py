"""The commands around the verbs: node, members, ring, store, cluster, config."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from io import StringIO
from pathlib import Path

import pytest
from msgspec.structs import replace

from gossipcache import __version__
from gossipcache.auth.invites import format_invite_token
from gossipcache.cli.doctor import Finding, report_lines
from gossipcache.cli.options import read_token_argument
from gossipcache.cli.reference import render_reference
from gossipcache.home.directory import Home
from gossipcache.model.ids import Address
from gossipcache.model.results import JoinFailure, UncheckedTask
from gossipcache.requests import LimitsChange, TaskLimitsChange, TaskQuery
from tests.cli.conftest import Run
from tests.fakes.node import NODE_ID
from tests.fakes.served import Served


def test_status_says_whether_the_node_serves(run: Run, home: Home) -> None:
    done = run("--format", "json", "node", "status")
    assert done.code == 4
    assert done.error["code"] == "unreachable"


def test_status_of_a_running_node(run: Run, fake: Served) -> None:
    done = run("--format", "json", "node", "status")
    assert (done.code, done.json["id"]) == (0, NODE_ID)


def test_stop_ends_the_node_and_may_be_repeated(run: Run, fake: Served) -> None:
    assert run("--format", "json", "node", "stop").json == {"stopped": True, "only_here": []}
    assert fake.stopped.is_set()
    assert run("--format", "json", "node", "stop").json == {"stopped": False, "only_here": []}


def test_restart_leaves_a_node_in_the_foreground_to_its_manager(run: Run, fake: Served) -> None:
    done = run("node", "restart")
    assert done.code == 1
    assert "in the foreground" in done.err
    assert not fake.stopped.is_set()


def test_stop_names_what_only_this_node_has(run: Run, fake: Served) -> None:
    fake.node.sole = [f"task-{number}" for number in range(22)]
    fake.node.tasks["new", ""] = b"data"
    done = run("--format", "json", "node", "stop")
    assert len(done.json["only_here"]) == 22
    assert done.json["only_here"][0] == {"cid": "task-0", "tag": "v1", "size": 1}
    first, second = done.err.splitlines()
    assert first.startswith("warning: only this node has task-0 tag v1, task-1 tag v1, ")
    assert "task-9 tag v1 and 12 more; others cannot get this until the node runs again" in first
    assert second.endswith("whether other nodes have 1 task of this node")


def test_drain_ends_the_node_if_others_took_its_tasks(run: Run, fake: Served) -> None:
    fake.node.sole = ["x"]
    done = run("node", "drain")
    assert (done.code, fake.stopped.is_set()) == (9, False)
    assert done.err.startswith("error: other nodes cannot take 'x'")
    fake.node.sole = []
    done = run("--format", "human", "node", "drain")
    assert done.out == "drained and stopped: copied 1 of 0 tasks (2.0 KiB)\n"
    assert fake.stopped.is_set()
    assert run("node", "drain").code == 4


def test_members(run: Run, fake: Served) -> None:
    done = run("--format", "json", "members", "--expect", "1", "--timeout", "10s")
    (member,) = done.json["members"]
    assert {"id", "name", "address", "state", "roles", "incarnation", "zone"} <= set(member)
    assert run("members", "--expect", "3", "--timeout", "1s").code == 5


def test_members_of_a_node_that_does_not_come_up(run: Run) -> None:
    assert run("members", "--expect", "1", "--timeout", "100ms").code == 4
    assert run("members").code == 4


def test_ring(run: Run, fake: Served) -> None:
    done = run("--format", "json", "ring")
    assert set(done.json) == {"epoch", "schedulers", "owner", "replicas"}
    assert run("--format", "json", "ring", "-i", "x", "-t", "t").json["owner"] == NODE_ID
    assert "owner fake" in run("--format", "human", "ring", "x").out


def test_store_commands(run: Run, fake: Served) -> None:
    fake.node.tasks["x", ""] = b"data"
    assert run("--format", "json", "ls").json["tasks"][0]["cid"] == "x"
    assert run("pin", "-i", "x").code == 0
    assert fake.node.pinned == {("x", "")}
    assert run("unpin", "x").code == 0
    assert not fake.node.pinned
    assert run("pin", "none").code == 3
    assert run("--format", "json", "gc", "--dry-run").json["dry_run"] is True
    assert run("--format", "json", "verify").json["checked"] == 1


def test_verify_that_finds_rot_exits_6_and_still_shows_the_result(run: Run, fake: Served) -> None:
    fake.node.bad = {"00": (1, 2)}
    done = run("--format", "json", "verify")
    assert done.code == 6
    assert done.json["bad"] == {"00": [1, 2]}
    assert done.err.startswith("error: 2 pieces")
    assert run("--format", "human", "verify").out.endswith("00 tag v1: 2 bad, 0 repaired\n")


def test_verify_that_could_not_check_a_task_exits_with_the_cause_unless_others_have_rotted(
    run: Run, fake: Served
) -> None:
    cause = "the system refused (No space left on device)"
    fake.node.unchecked = (UncheckedTask("big", "v1", "00", "no_space", cause),)
    done = run("--format", "json", "verify")
    assert (done.code, done.json["unchecked"][0]["cause"]) == (9, cause)
    assert done.err.startswith(f"error: 1 task could not be checked: {cause}. TRY: ")
    fake.node.bad = {"00": (1, 2)}
    done = run("--format", "human", "verify")
    assert (done.code, done.out.splitlines()[-1]) == (6, f"big tag v1: not checked: {cause}")


def test_limits_are_shown_and_changed(run: Run, fake: Served) -> None:
    shown = run("--format", "human", "limits").out.splitlines()
    assert shown[0] == "upload    10.0 MiB/s, each task no limit"
    assert shown[2] == "uploads   2 running, 1 waiting, 64 at most at once"
    assert shown[3] == "big: upload 1.0 MiB/s, download no limit"
    assert run("limits", "--upload-rate", "5MiB/s", "--download-rate", "none").code == 0
    assert run("limits", "-i", "big", "-t", "v1", "--download-rate", "1MiB/s").code == 0
    assert run("limits", "-i", "big", "--reset").code == 0
    assert fake.node.requests == [
        LimitsChange(upload_rate=5 * 2**20, download_rate=0),
        (TaskQuery("big", "v1"), TaskLimitsChange(download_rate=2**20)),
        (TaskQuery("big"), TaskLimitsChange(reset=True)),
    ]


@pytest.mark.parametrize(
    "wrong",
    ["--upload-rate fast", "--upload-rate 1B/s", "--reset", "-i x --max-uploads 3",
     "-i x --reset --upload-rate none"],
)  # fmt: skip
def test_limits_that_make_no_sense_are_refused(run: Run, fake: Served, wrong: str) -> None:
    assert run("limits", *wrong.split()).code == 2


@pytest.mark.parametrize("command", ["pin x", "gc", "verify", "limits", "members", "ring"])
def test_housekeeping_starts_no_node(run: Run, home: Home, command: str) -> None:
    assert run(*command.split()).code == 4
    assert not home.is_locked()


def test_no_start_is_respected(run: Run, home: Home) -> None:
    for command in ("stat x", "ls", "delete x", "export x y", "import README.md"):
        assert run(*command.split(), "--no-start").code == 4
    assert not home.is_locked()


def test_a_home_that_names_a_cluster_gets_no_lone_node(run: Run, home: Home) -> None:
    home.prepare()
    home.config_path.write_text('join = ["127.0.0.1:1"]')
    assert run("ls").code == 4


def test_a_mistyped_code_is_named_before_anything_is_asked(run: Run, home: Home) -> None:
    code = format_invite_token(bytes(32), bytes(26), [Address("127.0.0.1", 1)])
    done = run("join", code[:20] + ("b" if code[20] != "b" else "c") + code[21:])
    assert done.code == 2
    assert "typing error" in done.err
    assert home.read_credentials() is None


def test_a_code_whose_scheduler_is_gone_exits_4(run: Run, home: Home) -> None:
    done = run("join", format_invite_token(bytes(32), bytes(26), [Address("127.0.0.1", 1)]))
    assert done.code == 4
    assert "127.0.0.1:1" in done.err
    assert home.read_credentials() is None


def test_config_show_tells_where_values_come_from(
    run: Run, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.prepare()
    home.config_path.write_text('name = "n"\n[store]\nquota_bytes = "1GiB"')
    monkeypatch.setenv("GOSSIPCACHE_LOG_LEVEL", "debug")
    settings = run("--format", "json", "config", "show").json["settings"]
    shown = {row["key"]: (row["value"], row["origin"]) for row in settings}
    assert shown["name"] == ("n", "file")
    assert shown["store.quota_bytes"] == (2**30, "file")
    assert shown["log_level"] == ("debug", "environment")
    assert shown["listen"] == ("127.0.0.1:0", "default")


def test_config_mistakes_exit_2(run: Run, home: Home) -> None:
    home.prepare()
    home.config_path.write_text("nmae = 1")
    done = run("config", "show")
    assert done.code == 2
    assert "TRY: did you mean name." in done.err


def test_doctor_says_what_to_do(run: Run, home: Home) -> None:
    done = run("--format", "json", "doctor")
    assert done.code == 1
    checks = {check["check"]: check for check in done.json["checks"]}
    assert checks["disk"]["ok"]
    assert not checks["node"]["ok"]
    assert "node start" in checks["node"]["hint"]


def test_doctor_on_a_healthy_node(run: Run, fake: Served) -> None:
    done = run("--format", "json", "doctor")
    assert [check["check"] for check in done.json["checks"] if not check["ok"]] == []
    assert not fake.node.tasks, "the round trip leaves nothing"


def test_doctor_names_only_the_failures_of_a_large_cluster() -> None:
    clocks = [Finding(f"clock node-{number}", number != 7, "0.0 s") for number in range(800)]
    assert list(report_lines([Finding("key", True, "mode 0600"), *clocks])) == [
        "ok   key: mode 0600.",
        "ok   clock: no failure with 799 nodes.",
        "FAIL clock node-7: 0.0 s.",
    ]


def test_doctor_explains_one_task(run: Run, fake: Served) -> None:
    fake.node.tasks["x", "v1"] = b"data"
    done = run("--json", "doctor", "-i", "x", "-t", "v1")
    assert done.code == 1
    checks = {check["check"]: check for check in done.json["checks"]}
    assert checks["task x"]["detail"].startswith("4 B, blake3:")
    assert checks["scheduler fake 127.0.0.1:1"]["ok"]
    assert checks["content on fake 127.0.0.1:1"]["detail"] == "has all of it"
    assert checks["content on gone 127.0.0.1:2"]["detail"] == "it is offline"
    assert checks["last export"]["detail"].endswith("gone has the only copy")


def test_doctor_finds_a_clock_that_is_off(run: Run, fake: Served) -> None:
    fake.node.skews_s = (0.5, -90.0)
    done = run("--format", "json", "doctor")
    assert done.code == 1
    near, far = [check for check in done.json["checks"] if check["check"] == "clock far"]
    assert (near["ok"], far["ok"]) == (True, False)
    assert far["detail"].startswith("90.0 s behind")
    assert "NTP" in far["hint"]


def test_doctor_goes_on_after_a_question_without_an_answer(run: Run, fake: Served) -> None:
    fake.node.skews_s = None
    done = run("doctor")
    assert done.code == 1
    assert "FAIL clocks: no clock answers" in done.out
    assert "ok   round trip" in done.out


def test_members_and_doctor_tell_what_keeps_a_node_from_its_cluster(run: Run, fake: Served) -> None:
    fake.node.known_problems = (JoinFailure("key_in_use", "two nodes have one key", "remove one"),)
    members = run("members")
    assert members.code == 0
    assert members.err == "warning: two nodes have one key. TRY: remove one.\n"
    checks = {each["check"]: each for each in run("--format", "json", "doctor").json["checks"]}
    assert checks["cluster"]["detail"] == "two nodes have one key"


def test_doctor_does_not_say_of_probes_which_way_they_went(
    run: Run, fake: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    (own,) = fake.node.members()
    other = replace(own, id="cd" * 16, name="other")
    monkeypatch.setattr(fake.node, "members", lambda: (own, other))
    assert "ok   member other 127.0.0.1:1: probes say: alive.\n" in run("doctor").out


def test_doctor_dials_each_seed(run: Run, home: Home) -> None:
    home.prepare()
    with socket.create_server(("127.0.0.1", 0)) as open_port, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        there, gone = (f"127.0.0.1:{each.getsockname()[1]}" for each in (open_port, closed))
        home.config_path.write_text(f'join = ["{there}", "{gone}"]')
        checks = {each["check"]: each for each in run("--format", "json", "doctor").json["checks"]}
    assert checks[f"seed {there}"]["ok"]
    assert not checks[f"seed {gone}"]["ok"]


def test_version_and_help(run: Run) -> None:
    version = f"gossipcache, version {__version__}\n"
    assert (run("--version").out, run("version").out) == (version, version)
    assert "import" in run("--help").out
    assert run("help").out == run("--help").out
    assert run("help", "node", "run").out == run("node", "run", "-h").out


def test_output_is_text_also_in_a_pipe_unless_json_is_asked_for(run: Run, fake: Served) -> None:
    assert run("ls").out.startswith("CID  TAG")
    for asked in (("--json", "ls"), ("ls", "--json"), ("ls", "--format", "json")):
        assert run(*asked).json == {"tasks": []}
    assert run("--json", "stat", "x").error["code"] == "not_found"


def test_the_output_of_invite_is_what_join_reads(run: Run, fake: Served, tmp_path: Path) -> None:
    done = run("cluster", "invite")
    assert done.out == "gossipcache join gc1-code\n"
    assert "cluster revoke" in done.err
    (tmp_path / "file").write_text(f"run this on other machines:\n  {done.out}")
    assert read_token_argument(str(tmp_path / "file")).strip() == "gc1-code"
    path = tmp_path / "my code"
    assert run("cluster", "invite", "-O", str(path)).out == f"gossipcache join '{path}'\n"


def test_invite_warns_if_the_cluster_stays_without_enough_schedulers(
    run: Run, fake: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    (one,) = fake.node.members()
    scheduler = replace(one, roles=("peer", "scheduler"))
    for count, role, is_warned in ((1, "peer", True), (1, "auto", False), (3, "peer", False)):
        monkeypatch.setattr(fake.node, "members", lambda count=count: (scheduler,) * count)
        done = run("cluster", "invite", "--role", role)
        assert ("has 1 live scheduler, and this code adds none" in done.err) == is_warned


def test_revoke_says_what_is_revoked(run: Run, fake: Served) -> None:
    done = run("cluster", "revoke", "build-7")
    assert (done.code, fake.node.decided) == (0, [("build-7", False)])
    assert done.out.startswith("revoked build-7; ")


def test_revoke_names_what_is_lost_with_the_node_and_asks_on_a_terminal(
    run: Run, fake: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Terminal(StringIO):
        def isatty(self) -> bool:
            return True

    fake.node.tasks = {("model", "v1"): b"data", ("model", "v2"): b"data"}
    for name, answer, option, code in (
        ("build-7", "", "", 0), ("fake", "n", "", 130), ("fake", "y", "", 0), ("fake", "", "-y", 0)
    ):  # fmt: skip
        fake.node.decided.clear()
        monkeypatch.setattr("sys.stdin", Terminal(f"{answer}\n"))
        done = run("cluster", "revoke", name, *option.split())
        assert (done.code, bool(fake.node.decided)) == (code, code == 0)
        assert ("nobody but fake has model tag v1, model tag v2; " in done.err) == (name == "fake")
        assert ("Put fake out all the same?" in done.err) == bool(answer)


def test_revoke_names_what_is_lost_with_the_nodes_of_an_invite(
    run: Run, fake: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake.node.tasks = {("model", "v1"): b"data"}
    came = [replace(member, invite="0123456789") for member in fake.node.members()]
    monkeypatch.setattr(fake.node, "members", lambda: tuple(came))
    assert "has model" not in run("cluster", "revoke", "0123456789").err
    done = run("cluster", "revoke", "0123456789", "--with-nodes")
    assert "nobody but fake has model tag v1; " in done.err


def test_recover_names_the_members_that_have_to_join_again(
    run: Run, fake: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    present = fake.node.members()
    away = [replace(present[0], id=name, name=name, state="dead") for name in ("a", "b")]
    monkeypatch.setattr(fake.node, "members", lambda: (*present, *away))
    (tmp_path / "recovery.key").write_text("ab" * 32)
    done = run("cluster", "recover", str(tmp_path / "recovery.key"), "--without", "a")
    assert done.out.splitlines()[-1] == "offline, so to join again by a new code: b"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [("put", "import"), ("list", "ls"), ("rm", "delete"), ("cat", "export"),
     ("exprot", "export")],
)  # fmt: skip
def test_a_word_that_is_no_command_leads_to_the_command(run: Run, typed: str, meant: str) -> None:
    done = run(typed, "x")
    assert done.code == 2
    assert f"did you mean {meant}?" in done.err


def test_stat_loads_nothing_heavy(fake: Served) -> None:
    code = (
        "import sys; from gossipcache.cli.app import main;"
        f"code = main(['--home', {str(fake.home.path)!r}, '--format', 'json', 'stat', 'x']);"
        "print(code, *sys.modules)"
    )
    fake.node.tasks["x", ""] = b"data"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    answer, modules = done.stdout.splitlines()
    assert json.loads(answer)["cid"] == "x"
    heavy = {"trio", "msgspec", "nacl", "cbor2", "h11", "rich", "asyncio", "platformdirs", "blake3"}
    assert not heavy & set(modules.split())


def test_the_reference_is_up_to_date() -> None:
    path = Path(__file__).parents[2] / "docs/reference/cli.md"
    assert path.read_text() == render_reference(), (
        "run: python -m gossipcache.cli.reference > docs/reference/cli.md"
    )
