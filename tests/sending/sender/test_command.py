"""Tests for `send`, with real processes behind a stand-in for ssh."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from gossipcache import send
from gossipcache.cli.app import main
from gossipcache.errors import (
    Conflict,
    NodeUnreachable,
    PartialFailure,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.ssh.codec import encode_message
from gossipcache.ssh.messages.common import Done, Finish, Hello, Message
from gossipcache.ssh.messages.send import Inventory, Shared
from gossipcache.transfer.upload.server import PieceServer
from tests.fakes.hosts import (
    MIB,
    FakeHosts,
    count_changes,
    create_files,
    describe,
    once_in_state,
    send_to_both,
)
from tests.fakes.weights import generate_bf16

FAKE_SRUN = """\
while [ "${1#--}" != "$1" ]; do shift; done
[ "${1#/}" != "$1" ] || exit 2
set -o pipefail
exec < <(exec tee "$0.stdin" 2>/dev/null)
# Slurm holds back a task's output until the end of a line.
env -i LD_LIBRARY_PATH="$LD_LIBRARY_PATH" XDG_CACHE_HOME="$XDG_CACHE_HOME" "$@" | LC_ALL=C sed -u ''
"""
LOG_OPENED_FILES = """\
import os, sys
log = os.open("opened", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
def log_open(event, arguments):
    if event == "open":
        os.write(log, f"{arguments[0]}\\n".encode())
sys.addaudithook(log_open)
"""


@pytest.mark.slow
def test_send_leaves_only_the_output_and_reads_nothing_twice(
    hosts: FakeHosts, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = (model / "weights").stat()
    assert list(map(count_changes, send_to_both(hosts, model))) == [(5, 0, 0)] * 2
    for host in (hosts.a, hosts.b):
        assert describe(host / "data/model") == describe(model)
        assert os.listdir(host / "data") == ["model"]
        assert (host / "data/model/weights").stat().st_nlink == 1
    assert (model / "weights").stat().st_ctime_ns == before.st_ctime_ns
    monkeypatch.delattr("gossipcache.sending.file_version.FileVersion.read")
    assert list(map(count_changes, send_to_both(hosts, model))) == [(0, 0, 0)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("checksum", [False, True])
def test_host_opens_unchanged_file_only_with_checksum(
    hosts: FakeHosts, model: Path, checksum: bool
) -> None:
    send(model, "a:data", rsh=hosts.rsh)
    (hosts.a / "sitecustomize.py").write_text(LOG_OPENED_FILES)
    (hosts.a / "profile").write_text('export PYTHONPATH="$PWD:$PYTHONPATH"')
    (model / "sub/config").write_text("two")

    [status] = send(model, "a:data", rsh=hosts.rsh, checksum=checksum)

    assert count_changes(status) == (0, 1, 0)
    opened = {Path(line).name for line in (hosts.a / "opened").read_text().splitlines()}
    unchanged = {"weights", "run"}
    assert opened & unchanged == (unchanged if checksum else set())


@pytest.mark.slow
def test_send_transfers_only_what_each_host_lacks(hosts: FakeHosts, model: Path) -> None:
    send(model, "a:data", rsh=hosts.rsh)
    (hosts.a / "data/model/weights").chmod(0o600)
    with (model / "weights").open("r+b") as file:
        file.write(b"changed")
    (model / "weights").chmod(0o600)
    (model / "sub/config").write_text("two")
    (model / "run").chmod(0o644)
    (model / "link").unlink()
    (model / "link").symlink_to("run")
    old_host, new_host = send_to_both(hosts, model)
    assert count_changes(old_host) == (0, 4, 0)
    assert old_host.network_bytes <= 4 * MIB
    assert new_host.network_bytes >= 20 * MIB
    assert describe(hosts.a / "data/model") == describe(model)


@pytest.mark.slow
def test_send_repairs_an_edit_that_kept_size_and_mtime(hosts: FakeHosts, model: Path) -> None:
    send_to_both(hosts, model, times=True)
    config = hosts.a / "data/model/sub/config"
    before = config.stat()
    config.write_text("eno")
    os.utime(config, ns=(before.st_atime_ns, before.st_mtime_ns))
    statuses = send_to_both(hosts, model, times=True)
    assert list(map(count_changes, statuses)) == [(0, 1, 0), (0, 0, 0)]
    assert config.read_text() == "one"


@pytest.mark.slow
def test_delete_removes_only_unselected_files_under_the_name(hosts: FakeHosts, model: Path) -> None:
    output = hosts.a / "data/model"
    (output / "run/inner").mkdir(parents=True)
    (hosts.a / "elsewhere").mkdir()
    (output / "sub").symlink_to(hosts.a / "elsewhere")
    kept = [hosts.a / "data/other", hosts.a / "elsewhere/config", output / "notes.log"]
    for path in (*kept, output / "extra"):
        path.write_text("one")
    with pytest.raises(Conflict):
        send(model, "a:data", rsh=hosts.rsh)
    before = describe(hosts.a / "data")

    options: dict[str, Any] = {"delete": True, "exclude": "*.log"}
    planned, _ = send_to_both(hosts, model, dry_run=True, **options)
    deleted = [change.path for change in planned.changes if change.action == "deleted"]
    assert deleted == ["model/extra", "model/run/inner", "model/sub"]
    assert describe(hosts.a / "data") == before
    assert not (hosts.b / "data").exists()

    done, _ = send_to_both(hosts, model, **options)
    assert count_changes(done) == count_changes(planned)
    for path in kept:
        path.unlink()
    assert describe(output) == describe(model)


@pytest.mark.slow
def test_delete_works_when_nothing_has_to_be_sent(hosts: FakeHosts, tmp_path: Path) -> None:
    create_files(tmp_path / "markers", 1, 0)
    create_files(hosts.a / "markers", 2, 0)
    [status] = send(tmp_path / "markers", "a:", delete=True, rsh=hosts.rsh)
    assert count_changes(status) == (0, 0, 1)
    assert os.listdir(hosts.a / "markers") == ["00"]
    assert not list(hosts.a.glob("*partial"))


@pytest.mark.slow
def test_send_treats_hostile_paths_as_data(hosts: FakeHosts, tmp_path: Path) -> None:
    name = os.fsdecode(b"-$(touch pwned) `touch pwned`;'\"\n\xff")
    paths = [tmp_path / name, tmp_path / "second"]
    for path in paths:
        path.write_text("content")
    [status] = send(paths, f"a:{name}", rsh=hosts.rsh, verbose=True)
    assert [change.path for change in status.changes] == [name, "second"]
    assert set(os.listdir(hosts.a / name)) == {name, "second"}
    assert not list(tmp_path.rglob("pwned"))


@pytest.mark.slow
def test_send_writes_a_shared_directory_once(hosts: FakeHosts, model: Path, tmp_path: Path) -> None:
    # A host that came only after the download would just be up to date.
    statuses = send(model, str(tmp_path / "nfs"), hosts=["a", "b"], rsh=hosts.rsh, bwlimit=5 * MIB)
    assert sum(bool(status.shared_with) for status in statuses) == 1
    assert describe(tmp_path / "nfs/model") == describe(model)
    assert os.listdir(tmp_path / "nfs") == ["model"]


@pytest.mark.slow
def test_shared_directory_has_its_writers_outcome_when_a_host_has_several(
    hosts: FakeHosts, model: Path, tmp_path: Path
) -> None:
    (hosts.a / "file").touch()
    shared = tmp_path / "nfs"
    lock = shlex.quote(str(shared / ".model.gossipcache-lock"))
    (hosts.b / "profile").write_text(f"until [ -e {lock} ]; do sleep 0.05; done")
    latest: dict[int, str] = {}
    with pytest.raises(PartialFailure):
        send(
            model,
            ["a:file", f"a:{shared}", f"b:{shared}"],
            rsh=hosts.rsh,
            progress=lambda status: latest.update({status.index: status.state}),
        )
    assert latest == {0: "failed", 1: "done", 2: "done"}


def print_messages(*sent: Message) -> str:
    data = b"".join(map(encode_message, sent))
    return "printf '" + "".join(f"\\{byte:03o}" for byte in data) + "'"


NOTHING_FOUND = Inventory({10**9: b""})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("profile", "code"),
    [
        ("echo 'Permission denied' >&2; exit 255", "unreachable"),
        ("echo 'gossipcache-message:{{{{'; exit", "protocol"),
        (print_messages(Hello(), Finish()) + "; exit", "protocol"),
        (print_messages(Hello(), NOTHING_FOUND, Done(0)) + "; exit", "protocol"),
        (print_messages(Hello(), Shared(0)) + "; exit", "protocol"),
        ("touch data", "conflict"),
        (print_messages(Hello()) + "; head -c 2000000 /dev/zero; exit", "protocol"),
    ],
    ids=[
        "refused",
        "malformed",
        "unexpected",
        "done-early",
        "shares-with-itself",
        "not-a-directory",
        "longer-than-the-listing-allows",
    ],
)
def test_host_fails_alone(hosts: FakeHosts, model: Path, profile: str, code: str) -> None:
    (hosts.a / "profile").write_text(profile)
    (hosts.b / "profile").write_text("printf 'Welcome!'")
    with pytest.raises(PartialFailure) as caught:
        send_to_both(hosts, model)
    latest = {status.host: status for status in caught.value.statuses}
    assert latest["b"].state == "done"
    assert latest["a"].error is not None
    assert latest["a"].error.code == code
    assert describe(hosts.b / "data/model") == describe(model)


@pytest.mark.slow
def test_send_refuses_missing_or_different_build(
    hosts: FakeHosts, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UnsupportedVersion):
        send_to_both(hosts, model, remote_command="/missing/gossipcache")
    monkeypatch.setattr("gossipcache.ssh.launcher.compute_build_id", lambda: "other")
    with pytest.raises(UnsupportedVersion):
        send_to_both(hosts, model, install=False)


@pytest.mark.slow
def test_debug_log_has_the_log_of_each_host(hosts: FakeHosts, model: Path) -> None:
    command = [sys.executable, "-m", "gossipcache", "send", str(model), "--rsh", hosts.rsh]
    command += ["--hosts", "a,b", "--to", "data"]
    environment = os.environ | {"GOSSIPCACHE_LOG_LEVEL": "debug"}
    log = subprocess.check_output(command, env=environment, stderr=subprocess.STDOUT, text=True)

    for host in "ab":
        lines = [line for line in log.splitlines() if f" {host}: " in line]
        assert any("ssh.host_row" in line for line in lines)
        assert any("sending.host.download" in line for line in lines)


@pytest.mark.slow
def test_remote_command_may_start_at_the_home_of_the_host(hosts: FakeHosts, model: Path) -> None:
    (hosts.a / "my copy").symlink_to(Path(sys.executable).with_name("gossipcache"))
    [status] = send(model, "a:data", rsh=hosts.rsh, remote_command="~/my copy", dry_run=True)
    assert status.state == "done"


@pytest.mark.parametrize("paths", [[], ["missing"], [""], ["/"], ["/dev/null"], ["one", "./one"]])
def test_send_rejects_unusable_paths(
    paths: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "one").touch()
    with pytest.raises(UsageError):
        send(paths, "a:data", rsh="false")


def test_send_rejects_a_pattern_that_is_not_utf8(tmp_path: Path) -> None:
    (tmp_path / "one").touch()
    with pytest.raises(UsageError):
        send(tmp_path, "a:data", rsh="false", exclude=os.fsdecode(b"\xff"))


@pytest.mark.slow
def test_command_escapes_the_output_of_a_host(hosts: FakeHosts, model: Path) -> None:
    (hosts.a / "profile").write_text(r"printf '\033]0;title\007' >&2; exit 255")
    arguments = ["send", str(model), "--hosts", "a,b", "--to", "data", "--rsh", hosts.rsh]
    result = subprocess.run(
        [sys.executable, "-m", "gossipcache", *arguments], capture_output=True, check=False
    )
    assert result.returncode == PartialFailure.exit_code
    assert [line.split()[:2] for line in result.stdout.splitlines()[:-1]] == [
        [b"a", b"failed"],
        [b"b", b"done"],
    ]
    assert b"\033" not in result.stdout + result.stderr


@pytest.mark.parametrize(
    "arguments", [["a:/data"], ["--to", "a"], ["--to", "/data"], ["--hosts", "a", "b", "--to", "d"]]
)
def test_command_rejects_misplaced_destination(arguments: list[str]) -> None:
    assert main(["send", __file__, *arguments]) == UsageError.exit_code


@pytest.mark.parametrize("flag", ["-avz", "-r", "-z", "-P", "--progress"])
def test_command_says_what_to_do_without_a_flag_of_rsync(
    flag: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["send", flag, __file__, "--to", "a:data"]) == UsageError.exit_code
    assert "hint: omit it" in capsys.readouterr().err


def test_command_suggests_to_for_destination_of_rsync(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["send", "a:model", "b[1-2]:d"]) == UsageError.exit_code
    assert "--to b[1-2]:d" in capsys.readouterr().err


@pytest.mark.slow
def test_send_works_in_slurm_job_that_exports_no_environment(
    hosts: FakeHosts, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "bin").mkdir()
    for name, script in {"scontrol": "echo a", "srun": FAKE_SRUN}.items():
        (tmp_path / "bin" / name).write_text(f"#!/bin/bash\n{script}")
        (tmp_path / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_NODELIST", "a")
    secret = os.urandom(64)
    (model / ".env").write_bytes(secret)
    send(model, str(hosts.a), slurm=True)
    assert describe(hosts.a / "model") == describe(model)
    assert secret not in (tmp_path / "bin/srun.stdin").read_bytes()

    (tmp_path / "bin/srun").write_text("#!/bin/sh\nexit 1")
    with pytest.raises(NodeUnreachable) as caught:
        send(model, str(hosts.a), slurm=True)
    assert "srun" in caught.value.hint


@pytest.mark.slow
def test_small_change_starts_no_node(
    hosts: FakeHosts, model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    send_to_both(hosts, model)
    (model / "sub/config").write_text("two")
    (model / "notes").write_bytes(os.urandom(MIB))
    monkeypatch.delattr("gossipcache.sending.sender.cluster.run_temporary_cluster")

    statuses = send_to_both(hosts, model, verbose=True)

    assert describe(hosts.b / "data/model") == describe(model)
    for status in statuses:
        assert not status.partial_path
        assert [change.path for change in status.changes] == ["model/notes", "model/sub/config"]


@pytest.mark.slow
def test_dry_run_counts_the_deletions_that_it_cannot_list(hosts: FakeHosts, tmp_path: Path) -> None:
    create_files(tmp_path / "logs", 1, 0)
    deep = hosts.a.joinpath("logs", *["x" * 250] * 12)
    deep.mkdir(parents=True)
    for number in range(1500):
        (deep / str(number)).touch()
    [status] = send(tmp_path / "logs", "a:", rsh=hosts.rsh, delete=True, dry_run=True)
    assert 0 < len(status.changes) < status.deleted == 1500


@pytest.mark.slow
def test_bwlimit_slows_the_source(hosts: FakeHosts, model: Path) -> None:
    [status] = send(model, "a:data", rsh=hosts.rsh, bwlimit="2MiB/s")
    assert status.seconds > 8


@pytest.mark.slow
def test_send_takes_only_compression_from_config_file(
    hosts: FakeHosts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "weights").write_bytes(generate_bf16(6 * MIB))
    monkeypatch.setenv("GOSSIPCACHE_HOME", str(tmp_path))
    config = "[transfer]\nupload_rate = 'invalid'\ncompression = "
    shares = {}
    for setting in ("true", "false"):
        (tmp_path / "config.toml").write_text(config + setting)
        [status] = send(tmp_path / "weights", f"a:{setting}", rsh=hosts.rsh, bwlimit="3MiB/s")
        shares[setting] = status.wire_bytes / status.network_bytes
    assert shares["true"] < 0.9
    assert shares["false"] == 1


@pytest.mark.slow
def test_command_ends_with_what_this_machine_has_sent(
    hosts: FakeHosts, model: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["send", str(model), "--to", "a:data", "--rsh", hosts.rsh]) == 0
    last_line = capsys.readouterr().out.splitlines()[-1]
    assert re.fullmatch(r"20.0 MiB in \S+ s; this machine sent 1.0\d copies", last_line)

    assert main(["--json", "send", str(model), "--to", "b:data", "--rsh", hosts.rsh]) == 0
    assert json.loads(capsys.readouterr().out)["source_bytes"] >= 20 * MIB


@pytest.mark.slow
def test_send_warns_when_destination_repeats_the_name(hosts: FakeHosts, model: Path) -> None:
    warnings: list[str] = []
    send(f"{model}/", "a:data/model", dry_run=True, rsh=hosts.rsh, warn=warnings.append)
    assert len(warnings) == 1


@pytest.mark.slow
@pytest.mark.parametrize("times", [False, True])
def test_host_that_has_finished_serves_one_that_is_late(
    hosts: FakeHosts, model: Path, monkeypatch: pytest.MonkeyPatch, times: bool
) -> None:
    def lose_source() -> None:
        """Have the sender refuse to upload, and only then let the other host log in."""
        monkeypatch.setattr(PieceServer, "_open_blob", AsyncMock(return_value="missing"))
        (hosts.b / "go").touch()

    (hosts.b / "profile").write_text("until [ -e go ]; do sleep 0.05; done")
    if times:  # Such files share a part, whose segments the store watches for edits.
        create_files(model / "shards", 15, 16 * MIB + 1)
    send_to_both(hosts, model, times=times, progress=once_in_state("done", lose_source))
    assert describe(hosts.b / "data/model") == describe(model)


@pytest.mark.slow
def test_host_applies_patterns_of_file_when_it_deletes(
    hosts: FakeHosts, model: Path, tmp_path: Path
) -> None:
    output = hosts.a / "data/model"
    (output / "build").mkdir(parents=True)
    for path in (model / ".env", output / "build/a", output / "a.log", output / "stale.log"):
        path.touch()
    (tmp_path / "ignore").write_text("**/.env\nbuild/\n*.log\n!stale.log\n")
    send(model, "a:data", rsh=hosts.rsh, delete=True, exclude_from=tmp_path / "ignore")
    assert set(os.listdir(output)) ^ set(os.listdir(model)) == {".env", "build", "a.log"}


@pytest.mark.slow
@pytest.mark.parametrize("mask", [0o077, 0o027])
def test_send_keeps_files_and_directories_closed(hosts: FakeHosts, model: Path, mask: int) -> None:
    output = hosts.a / "data/model"
    (model / "weights").chmod(0o666 & ~mask)
    (model / "sub").chmod(0o777 & ~mask)
    send(model, "a:data", rsh=hosts.rsh)
    assert describe(output) == describe(model)

    model.chmod(0o777 & ~mask)
    (model / "run").chmod(0o777 & ~mask)
    [status] = send(model, "a:data", rsh=hosts.rsh)

    assert count_changes(status) == (0, 2, 0)
    assert describe(output) == describe(model)
    assert output.stat().st_mode == model.stat().st_mode


@pytest.mark.slow
def test_send_works_when_homes_are_unavailable(
    hosts: FakeHosts, model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "home").symlink_to(tmp_path / "unmounted")
    monkeypatch.setenv("GOSSIPCACHE_HOME", str(tmp_path / "home"))  # The hosts inherit it.
    send_to_both(hosts, model)
    assert describe(hosts.a / "data/model") == describe(model)


@pytest.mark.slow
def test_trailing_slash_gets_the_real_path_and_a_command_that_works(
    hosts: FakeHosts, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    new, prod = create_files(hosts.a / "step-500", 1, 10), create_files(hosts.a / "prod", 1, 10)
    assert main(["send", f"{new}/", "--to", "a:prod/", "--rsh", hosts.rsh]) == 0
    printed = capsys.readouterr()
    assert str(prod / "step-500") in printed.out

    _, _, arguments = printed.err.rpartition(": gossipcache ")
    assert main([*shlex.split(arguments), "--delete"]) == 0
    assert describe(prod) == describe(new)


@pytest.mark.slow
def test_trailing_slash_gets_no_command_that_would_replace_the_home(
    hosts: FakeHosts, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    source = tmp_path / "dotfiles"
    source.mkdir()
    for directory in (source, hosts.a):
        (directory / ".vimrc").touch()
    assert main(["send", f"{source}/", "--to", "a:./", "--rsh", hosts.rsh]) == 0
    assert "--as" not in capsys.readouterr().err


@pytest.mark.slow
def test_as_name_does_not_let_the_output_overlap_the_source(hosts: FakeHosts, model: Path) -> None:
    with pytest.raises(Conflict):
        send(model / "sub", f"a:{model.parent}", as_name="model", delete=True, rsh=hosts.rsh)


@pytest.mark.parametrize(
    "arguments", ["b:x --as ..", "b:x --as y/z", "b:x --as=", "b:x b:y --as z", "b:x* --as z"]
)
def test_command_rejects_unusable_as_name(arguments: str) -> None:
    assert main(["send", *arguments.split(), "--to", "a:", "-e", "false"]) == UsageError.exit_code


@pytest.mark.slow
def test_patterns_apply_to_named_files_and_directories(hosts: FakeHosts, model: Path) -> None:
    paths = [model / name for name in ("empty", "run", "sub", "weights")]
    send(paths, "a:data", rsh=hosts.rsh, include=["run", "config"])
    assert set(map(str, describe(hosts.a / "data"))) == {"empty", "run", "sub", "sub/config"}
    with pytest.raises(UsageError):
        send(paths, "a:data", rsh=hosts.rsh, include="nothing")
