"""Tests that `--delete` does not empty a directory that has nothing to do with the content.

`tests/promises/test_delete_histories.py` has the rule. These are the cases outside its table.
"""

import errno
import os
import shlex
import shutil
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossipcache.client.commands.export.command import build_export_request
from gossipcache.client.commands.export.output_cache import OutputStatCache
from gossipcache.errors import Conflict, GossipcacheError, NotPermitted, PartialFailure, UsageError
from gossipcache.files.dir_handles import DirectoryMoved, DirHandleCache
from gossipcache.files.reserved_names import staging_dir_name
from gossipcache.files.stat_cache import CLOCK_TICK_NS
from gossipcache.files.stat_cache_files import DeleteRecordFile, StatCacheFile
from gossipcache.requests import TaskQuery
from gossipcache.system.paths import make_os_error
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon
from tests.fakes.outages import fail_calls

COMMON_NAMES = (".git", "README.md", "LICENSE")


def fill(directory: Path, *names: str) -> Path:
    """Recreate `directory` with `names`. A trailing slash makes an empty directory."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name in names:
        (directory / os.path.dirname(name)).mkdir(parents=True, exist_ok=True)
        (directory / name).touch()
    return directory


def publish(daemon: EmbeddedDaemon, *names: str, cid: str = "model") -> None:
    daemon.cache.import_file(fill(daemon.home.path / "source", *names), cid, replace=True)


@pytest.fixture
def data(daemon: EmbeddedDaemon, tmp_path: Path) -> Path:
    publish(daemon, "config.json", "sub/weights", "empty/", "\udcff", *COMMON_NAMES)
    return fill(tmp_path / "my data", "notes", *COMMON_NAMES)


@pytest.mark.parametrize("command", ["export", "export --dry-run", "export --local", "follow"])
@pytest.mark.both_kinds
def test_delete_refuses_unrelated_directory_before_download(
    run: RunCli, daemon: EmbeddedDaemon, data: Path, command: str
) -> None:
    exports = daemon.log_calls("open_export")
    assert run(*command.split(), "model", str(data), "--delete").code == UsageError.exit_code
    assert set(os.listdir(data)) == {"notes", *COMMON_NAMES}
    assert not exports.requests


@pytest.mark.both_kinds
def test_hint_offers_two_ways_that_work(run: RunCli, data: Path) -> None:
    words = shlex.split(run("--json", "export", "model", str(data), "--delete").error["hint"])
    (parent,) = (word for word in words if word.endswith("/"))
    assert run("export", "model", parent, "--delete").code == 0
    assert set(os.listdir(data)) == {"model", "notes", *COMMON_NAMES}
    (flag,) = (word for word in words if word.startswith("--"))
    assert run("export", "model", str(data), "--delete", flag).code == 0
    assert not (data / "notes").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "names", "code"),
    [
        ("model", [], 0),
        ("model", [staging_dir_name("killed") + "/"], 0),
        ("model", [".git"], 2),
        ("model", ["notes", "config.json"], 0),
        ("model", ["notes", "empty/"], 0),
        ("model", ["notes", "\udcff"], 0),
        ("model", ["notes", "weights"], 2),
        ("model --include *.json", ["notes", "sub/"], 0),
        ("model/sub", ["notes", "weights"], 0),
        ("model/sub", ["notes", "config.json"], 2),
    ],
)
@pytest.mark.both_kinds
def test_delete_compares_top_level_names(
    run: RunCli, data: Path, arguments: str, names: list[str], code: int
) -> None:
    fill(data, *names)
    assert run("export", *arguments.split(), str(data), "--delete").code == code


@pytest.mark.slow
@pytest.mark.both_kinds
def test_delete_accepts_earlier_export_of_same_name(daemon: EmbeddedDaemon, tmp_path: Path) -> None:
    output = tmp_path / "output"
    for name in ("README.md", "step-1", "step-2"):
        publish(daemon, name)
        daemon.cache.export("model", output, delete=True, checksum=True)
        assert os.listdir(output) == [name]
    publish(daemon, "step-3", cid="other")
    with pytest.raises(UsageError):
        daemon.cache.export("other", output, delete=True)
    (result,) = daemon.cache.export_files([("other", output)], delete=True, force=True)
    assert result.deleted == 1


@pytest.mark.both_kinds
def test_delete_refuses_directory_that_was_reused(daemon: EmbeddedDaemon, data: Path) -> None:
    daemon.cache.export("model", data, delete=True, force=True)
    fill(data, "notes", *COMMON_NAMES)
    with pytest.raises(UsageError):
        daemon.cache.export("model", data, delete=True)


@pytest.mark.slow
@pytest.mark.both_kinds
def test_delete_compares_names_when_directory_is_on_other_node(
    daemon: EmbeddedDaemon, data: Path
) -> None:
    peer = daemon.add_peer()
    with pytest.raises(UsageError):
        peer.cache.export("model", data, delete=True)
    (data / "config.json").touch()
    assert peer.cache.export("model", data, delete=True).deleted == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "names", "code"),
    [
        ("", ["thesis/chapter"], 2),
        ("", ["sub/patients/list"], 2),
        ("", [".git/HEAD"], 2),
        ("--exclude thesis", ["thesis/chapter"], 0),
        ("", ["shard-1-of-2", "sub/old", ".cache/huggingface/lock", "unused/"], 0),
    ],
)
@pytest.mark.both_kinds
def test_delete_refuses_directories_that_no_export_has_written(
    run: RunCli, data: Path, options: str, names: list[str], code: int
) -> None:
    fill(data, "config.json", *names)
    assert run("export", "model", str(data), "--delete", *options.split()).code == code


@pytest.mark.slow
@pytest.mark.parametrize("names", [["notes/old"], ["config.json", "thesis/chapter"]])
@pytest.mark.both_kinds
def test_export_vouches_only_for_what_comes_later(
    daemon: EmbeddedDaemon, tmp_path: Path, names: list[str]
) -> None:
    output = fill(tmp_path / "output", *names)
    publish(daemon, "config.json", "dropped/weights")
    for _ in range(2):
        daemon.cache.export("model", output, overwrite=True)
    (output / "logs").mkdir()
    (output / "logs/today").touch()
    publish(daemon, "config.json")
    with pytest.raises(UsageError):
        daemon.cache.export("model", output, delete=True)
    daemon.cache.export("model", output, delete=True, exclude=["notes", "thesis"])
    assert set(os.listdir(output)) == {"config.json", names[-1].partition("/")[0]}
    with pytest.raises(UsageError):
        daemon.cache.export("model", output, delete=True)


@pytest.mark.parametrize("command", ["export model", "export model -n", "follow unpublished"])
@pytest.mark.both_kinds
def test_delete_refuses_home(
    run: RunCli, data: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setenv("HOME", str(fill(data, "config.json", ".bashrc")))
    assert run(*command.split(), str(data), "--delete").code == UsageError.exit_code
    assert (data / ".bashrc").exists()
    assert run("export", "model", str(data), "--delete", "--force").code == 0


@pytest.mark.both_kinds
def test_delete_refuses_foreign_directory_however_many_files_are_common(
    run: RunCli, daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    boilerplate = "setup.py", "Makefile", "requirements.txt"
    publish(daemon, *boilerplate)
    output = fill(tmp_path / "output", *boilerplate, "thesis/chapter")
    assert run("export", "model", str(output), "--delete").code == UsageError.exit_code
    assert (output / "thesis/chapter").exists()


@pytest.mark.slow
@pytest.mark.both_kinds
def test_export_still_vouches_for_its_directories_after_a_failed_one_and_a_chmod(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    output = tmp_path / "served"
    for step in (100, 200):
        source = fill(tmp_path / "source", f"run/step-{step}/state")
        (source / "run/latest").write_text(str(step))
        daemon.cache.import_file(source, f"step-{step}")
    daemon.cache.export("step-100", output)
    time.sleep(CLOCK_TICK_NS / 10**9)
    with pytest.raises(Conflict):  # Its hint advises `delete`.
        daemon.cache.export("step-200", output)
    for path in output.rglob("*"):
        path.chmod(0o755)
    daemon.cache.export("step-200", output, delete=True)
    assert set(os.listdir(output / "run")) == {"latest", "step-200"}


def test_export_that_has_removed_old_files_does_not_vouch_for_foreign_directory(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    output = tmp_path / "output"
    (output / "thesis").mkdir(parents=True)
    for name in ("config.json", "model.bin", "notes.txt", "thesis/chapter.tex"):
        (output / name).touch()
    request = build_export_request(TaskQuery("model"), str(output))
    stat_cache = OutputStatCache(daemon.home, request, is_tree=True)
    stat_cache.known.retain([b"config.json", b"model.bin"])

    stat_cache.record_export(map(os.fsencode, os.listdir(output)))
    stat_cache.save()

    assert DeleteRecordFile(daemon.home, output).load().foreign_paths == (b"thesis",)
    assert StatCacheFile(daemon.home, "export", output).load().foreign_paths == ()


@pytest.mark.slow
@pytest.mark.parametrize("is_moved_there", [False, True])
@pytest.mark.both_kinds
def test_export_of_another_name_does_not_vouch_for_directory_that_was_reused(
    daemon: EmbeddedDaemon, tmp_path: Path, is_moved_there: bool
) -> None:
    output, names = tmp_path / "output", ("data/new", "thesis/chapter")
    older = fill(tmp_path / "older", *names)
    for cid in ("old", "new"):
        publish(daemon, f"data/{cid}", cid=cid)
    daemon.cache.export("old", output)
    time.sleep(CLOCK_TICK_NS / 10**9)
    if is_moved_there:
        shutil.rmtree(output)
        older.rename(output)
    else:
        fill(output, *names)
    (output / "data/new").write_text("mine")
    with pytest.raises(Conflict):  # Its hint advises `delete`, and it saves the stat cache.
        daemon.cache.export("new", output)
    with pytest.raises(UsageError):
        daemon.cache.export("new", output, delete=True)


@pytest.mark.slow
@pytest.mark.both_kinds
def test_export_of_another_name_does_not_vouch_for_another_disk_at_its_mount_point(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    output, other_disk = fill(tmp_path / "output"), fill(tmp_path / "other")
    for cid in ("old", "new"):
        publish(daemon, f"data/{cid}", cid=cid)
    with ExitStack() as stack:

        def mount(*arguments: str | Path) -> None:
            if subprocess.run(["mount", *arguments], check=False).returncode:
                pytest.skip("needs root")
            stack.callback(subprocess.check_call, ["umount", "--lazy", arguments[-1]])

        for path in (output, other_disk):  # Their roots have the same inode.
            mount("-t", "tmpfs", "-o", "mode=755", "none", path)
        fill(other_disk / "data", "mine")
        fill(other_disk / "thesis", "chapter")
        daemon.cache.export("old", output)
        mount("--bind", other_disk, output)
        with pytest.raises(UsageError):
            daemon.cache.export("new", output, delete=True)


def test_directory_that_appears_during_the_first_export_is_not_foreign(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    output = tmp_path / "output"
    request = build_export_request(TaskQuery("model"), str(output))
    stat_cache = OutputStatCache(daemon.home, request, is_tree=True)
    stat_cache.known.retain([b"config.json"])
    fill(output, "config.json", "logs/today")

    stat_cache.record_export()
    stat_cache.save()

    assert StatCacheFile(daemon.home, "export", output).load().foreign_paths == ()


@pytest.mark.both_kinds
def test_export_into_unrelated_directory_advises_a_slash(run: RunCli, data: Path) -> None:
    fill(data, "notes")
    (warning,) = run("--json", "export", "model", str(data)).json["warnings"]
    assert run("export", "model", shlex.split(warning)[-1]).code == 0
    assert (data / "model/config.json").exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", [".env", "README.md", "tokenizer"])
@pytest.mark.both_kinds
def test_any_file_of_unrelated_directory_stays_protected(
    daemon: EmbeddedDaemon, tmp_path: Path, name: str
) -> None:
    output = fill(tmp_path / "output", name)
    publish(daemon, "config.json")
    daemon.cache.export("model", output)
    publish(daemon, "config.json", "tokenizer/vocab")
    with pytest.raises(UsageError):
        daemon.cache.export("model", output, delete=True)


@pytest.mark.slow
@pytest.mark.both_kinds
def test_remains_of_an_earlier_export_do_not_vouch_for_the_last_one(
    daemon: EmbeddedDaemon, tmp_path: Path
) -> None:
    output = tmp_path / "output"
    publish(daemon, "train.py", "setup.py", cid="code")
    publish(daemon, "weights")
    for cid in ("code", "model"):
        daemon.cache.export(cid, output)
    (output / "weights").unlink()
    fill(output / "results", "thesis")
    with pytest.raises(UsageError):
        daemon.cache.export("model", output, delete=True)


@pytest.mark.both_kinds
def test_directory_that_was_unreadable_during_the_first_export_stays_protected(
    daemon: EmbeddedDaemon, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    listdir = os.listdir

    def list_unless_private(path: bytes) -> list[bytes]:
        if path == bytes(data / "thesis"):  # chmod would not stop root.
            raise make_os_error(errno.EACCES)
        return listdir(path)

    fill(data, "thesis/chapter")
    with monkeypatch.context() as patch:
        patch.setattr(os, "listdir", list_unless_private)
        daemon.cache.export("model", data)
    with pytest.raises(UsageError):
        daemon.cache.export("model", data, delete=True)


@pytest.mark.slow
@pytest.mark.parametrize("patterns", [[], ["--exclude=logs"]], ids=["fetched", "compared"])
@pytest.mark.parametrize(
    ("cause", "code"), [(DirectoryMoved("moved"), 0), (OSError(errno.ESTALE, "stale"), 2)]
)
@pytest.mark.both_kinds
def test_export_that_fails_to_delete_vouches_only_if_it_advises_a_second_run(
    run: RunCli,
    daemon: EmbeddedDaemon,
    data: Path,
    patterns: list[str],
    cause: Exception,
    code: int,
) -> None:
    command = "export", "model", str(fill(data, "config.json", "old")), "--delete", *patterns
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DirHandleCache, "remove", Mock(side_effect=cause))
        assert run(*command).code == PartialFailure.exit_code
    publish(daemon, "config.json")
    assert run(*command).code == code


def fill_home(monkeypatch: pytest.MonkeyPatch) -> None:
    write = Mock(side_effect=OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)))
    monkeypatch.setattr("gossipcache.files.stat_cache_files.write_private_file", write)


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES])
@pytest.mark.parametrize("name", ["", "thesis"])
@pytest.mark.both_kinds
def test_delete_stops_when_guard_cannot_list_a_directory(
    daemon: EmbeddedDaemon, data: Path, name: str, code: int
) -> None:
    fill(data, "config.json", "thesis/chapter")
    with fail_calls("listdir", data / name, code), pytest.raises(GossipcacheError) as caught:
        daemon.cache.export("model", data, delete=True)
    assert os.strerror(code) in caught.value.message
    assert set(os.listdir(data)) == {"config.json", "thesis"}


@pytest.mark.both_kinds
def test_delete_stops_when_directory_of_our_group_is_denied(
    daemon: EmbeddedDaemon, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shared = fill(data, "config.json", "thesis/chapter") / "thesis"
    shared.chmod(0o770)
    monkeypatch.setattr("gossipcache.system.disk.OsDirHandle.is_own_uid", lambda *_: False)
    with fail_calls("listdir", shared, errno.EACCES), pytest.raises(NotPermitted):
        daemon.cache.export("model", data, delete=True)


@pytest.mark.both_kinds
def test_delete_leaves_directory_alone_when_its_mode_keeps_us_out(
    daemon: EmbeddedDaemon, data: Path
) -> None:
    closed = fill(data, "config.json", "lost+found/") / "lost+found"
    closed.chmod(0o300)
    with fail_calls("listdir", closed, errno.EACCES), pytest.raises(PartialFailure):
        daemon.cache.export("model", data, delete=True)
    closed.chmod(0o700)
    assert (data / "sub/weights").exists()


@pytest.mark.both_kinds
def test_file_stays_protected_when_first_export_may_not_list_the_output(
    daemon: EmbeddedDaemon, data: Path
) -> None:
    with fail_calls("listdir", data, errno.EACCES):
        daemon.cache.export("model", data)
    with pytest.raises(UsageError):
        daemon.cache.export("model", data, delete=True)
    (data / "notes").unlink()
    daemon.cache.export("model", data, delete=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("names", "code"), [(["notes"], 1), (["logs/today"], 0), (["notes", "config.json"], 0), ([], 0)]
)
@pytest.mark.both_kinds
def test_export_with_full_home_is_refused_only_when_a_file_needs_the_record(
    run: RunCli, data: Path, monkeypatch: pytest.MonkeyPatch, names: list[str], code: int
) -> None:
    fill(data, *names)
    fill_home(monkeypatch)
    assert run("export", "model", str(data)).code == code
    assert (data / "sub").exists() == (code == 0)


@pytest.mark.both_kinds
def test_export_with_full_home_does_not_revive_record_of_a_reused_directory(
    run: RunCli, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert run("export", "model", str(fill(data))).code == 0
    fill(data, "thesis/chapter")
    fill_home(monkeypatch)
    assert run("export", "model", str(data)).code == GossipcacheError.exit_code
    assert os.listdir(data) == ["thesis"]


@pytest.mark.both_kinds
def test_unreadable_record_stops_delete_and_is_not_replaced(
    daemon: EmbeddedDaemon, data: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon.cache.export("model", data)
    with monkeypatch.context() as patch:
        read = Mock(side_effect=OSError(errno.EACCES, os.strerror(errno.EACCES)))
        patch.setattr("gossipcache.files.stat_cache_files.read_if_present", read)
        with pytest.raises(NotPermitted):
            daemon.cache.export("model", data, delete=True)
        daemon.cache.export("model", data)
    with pytest.raises(UsageError):
        daemon.cache.export("model", data, delete=True)


@pytest.fixture
def guarded(daemon: EmbeddedDaemon, tmp_path: Path) -> Path:
    """Return an output in which only the record tells that "thesis" is the user's own."""
    publish(daemon, "config.json")
    output = fill(tmp_path / "output", "thesis")
    daemon.cache.export("model", output, overwrite=True)
    return output


def copy_record_like_earlier_build(daemon: EmbeddedDaemon, output: Path) -> None:
    record = DeleteRecordFile(daemon.home, output).load()
    StatCacheFile(daemon.home, "export", output).save(record)


def list_notes(daemon: EmbeddedDaemon, directory: str) -> list[Path]:
    return list((daemon.home.checkouts_path / directory).iterdir())


@pytest.mark.parametrize("is_of_earlier_build", [False, True])
@pytest.mark.parametrize("is_exported_again", [False, True])
@pytest.mark.both_kinds
def test_delete_refuses_when_record_is_damaged(
    run: RunCli,
    daemon: EmbeddedDaemon,
    guarded: Path,
    is_of_earlier_build: bool,
    is_exported_again: bool,
) -> None:
    for path in list_notes(daemon, "delete-records") + list_notes(daemon, "stat-cache"):
        path.write_bytes(b"")
    if is_of_earlier_build:
        shutil.rmtree(daemon.home.checkouts_path / "delete-records")
    command = ("export", "model", str(guarded))
    if is_exported_again:
        assert run(*command).code == 0
    assert "--force" in run("--json", *command, "--delete").error["hint"]
    assert run(*command, "--delete", "--force", "--dry-run").code == 0
    assert (guarded / "thesis").exists()
    assert run(*command, "--delete", "--force").code == 0
    assert run(*command, "--delete").code == 0


@pytest.mark.parametrize("lost", ["stat-cache", "delete-records"])  # An earlier build has one.
@pytest.mark.both_kinds
def test_delete_spares_foreign_file_when_one_note_is_missing_and_other_is_old(
    run: RunCli, daemon: EmbeddedDaemon, guarded: Path, tmp_path: Path, lost: str
) -> None:
    if lost == "delete-records":
        copy_record_like_earlier_build(daemon, guarded)
    for path in list_notes(daemon, "delete-records") + list_notes(daemon, "stat-cache"):
        os.utime(path, (0, 0))
    shutil.rmtree(daemon.home.checkouts_path / lost)
    daemon.cache.export("model", tmp_path / "other")  # This removes the unused notes.
    assert run("export", "model", str(guarded), "--delete").code == UsageError.exit_code


@pytest.mark.both_kinds
def test_record_is_synced_when_it_changes(
    daemon: EmbeddedDaemon, guarded: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: list[int] = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    publish(daemon, "config.json", "weights")
    daemon.cache.export("model", guarded)
    (record,) = list_notes(daemon, "delete-records")
    assert record.stat().st_ino in synced
