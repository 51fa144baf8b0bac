"""`export --hosts`, with real nodes on loopback."""

import json
import os
import re
import shlex
import signal
import sys
from typing import Any

import pytest

from gossipcache import AsyncCache, Cache, Progress
from gossipcache.cli.output import adapt_to_shell
from gossipcache.errors import (
    Conflict,
    NodeUnreachable,
    PartialFailure,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.home.config_file import update_config
from gossipcache.home.node_lock import is_locked
from gossipcache.model.hints import COMMAND_PATTERN
from gossipcache.system.build import BUILDS_DIRECTORY
from tests.admin.test_add_hosts import Lab, lab
from tests.fakes.hosts import MIB, FakeHosts, create_files, describe, hosts

__all__ = ["hosts", "lab"]

pytestmark = pytest.mark.slow


def export(lab: Lab, *arguments: str, exit_code: int = 0) -> list[dict[str, Any]]:
    result = lab.run("here", "--json", "export", "model", *arguments)
    assert result.returncode == exit_code, result.stderr
    return list(json.loads(result.stdout)["hosts"])


def follow_hint(lab: Lab, row: dict[str, Any], machine: str = "here") -> None:
    (command,) = re.findall(COMMAND_PATTERN, adapt_to_shell(row["error"]["hint"], None))
    assert lab.run(machine, *shlex.split(command)).returncode == 0


def test_hosts_get_one_version_with_the_options_of_export(lab: Lab) -> None:
    lab.add("a", "b")
    first, second = (create_files(lab.root / name / "model", 2, MIB) for name in "12")
    lab.run("here", "import", str(first))
    assert [row["added"] for row in export(lab, "out/", "--hosts", "all", "-n")] == [2, 2]
    assert not (lab.root / "a/out").exists()

    # The name moves while `b` logs in.
    profile = (lab.root / "b/profile").read_text()
    replace = f"{sys.executable} -m gossipcache import {second} --replace </dev/null >&2"
    (lab.root / "b/profile").write_text(f"{profile}; {replace}")
    rows = export(lab, "out/", "--hosts", "all")
    (lab.root / "b/profile").write_text(profile)
    assert [row["path"] for row in rows] == [str(lab.root / host / "out/model") for host in "ab"]
    for host in "ab":
        assert describe(lab.root / host / "out/model") == describe(first)
    assert not any(row["is_cached"] for row in rows)

    export(lab, "out/", "--hosts", "a", exit_code=Conflict.exit_code)
    (lab.root / "b/profile").write_text("exit 255")
    options = "--hosts", "a,b", "--overwrite", "--include", "00"
    on, off = export(lab, "~/out/model", *options, exit_code=PartialFailure.exit_code)
    assert (on["updated"], off["error"]["code"]) == (1, "unreachable")
    for arguments in (["-", "--hosts", "a"], ["/dev/null", "--hosts", "a"], ["--hosts", ""]):
        assert lab.run("here", "export", "model", *arguments).returncode == UsageError.exit_code


def test_all_names_the_member_that_another_machine_has_added(lab: Lab) -> None:
    lab.add("a")
    lab.run("here", "import", str(create_files(lab.root / "model", 1, 10)))
    assert "warning" not in lab.run("here", "export", "model", "--hosts", "all").stderr
    assert lab.run("a", "cluster", "add", "--rsh", lab.rsh, "b").returncode == 0
    assert lab.run("here", "members", "--expect", "3").returncode == 0
    result = lab.run("here", "export", "model", "--hosts", "all")
    assert result.returncode == 0
    assert re.findall(r"warning: .*: (.*)", result.stderr) == ["b"]


def test_stranger_and_other_build_fail_with_hints_that_work(lab: Lab, hosts: FakeHosts) -> None:
    hosts.provide_command("ssh", f'exec {hosts.rsh} "$@"')
    lab.add("a")
    lab.run("here", "import", str(create_files(lab.root / "model", 1, 10)))
    member, stranger = export(lab, "--hosts", "a,b", exit_code=PartialFailure.exit_code)
    assert (member["state"], stranger["state"]) == ("done", "failed")
    assert not is_locked(lab.homes["b"])
    follow_hint(lab, stranger)
    export(lab, "--hosts", "b")
    assert "cached" in lab.run("here", "export", "model/", "again/", "--hosts", "b").stdout
    assert (lab.root / "b/again/model").is_dir()

    lab.change_build("errors.py", "# Another build.")
    (outdated,) = export(lab, "--hosts", "a", exit_code=UnsupportedVersion.exit_code)
    assert not (lab.root / "a" / BUILDS_DIRECTORY).exists()
    assert re.findall(COMMAND_PATTERN, outdated["error"]["hint"]) == [" cluster add --upgrade"]


def test_hint_for_stopped_member_names_the_host_and_works_there(lab: Lab) -> None:
    lab.add("a")
    lab.run("here", "import", str(create_files(lab.root / "model", 1, 10)))
    lab.run("a", "node", "stop")
    (row,) = export(lab, "--hosts", "a", "--no-start", exit_code=NodeUnreachable.exit_code)
    assert row["error"]["hint"].startswith("on a: ")
    follow_hint(lab, row, machine="a")
    export(lab, "--hosts", "a", "--no-start")


@pytest.mark.both_kinds
async def test_library_exports_on_the_other_member_although_the_login_is_reset(lab: Lab) -> None:
    update_config(lab.homes["a"], {"transfer.download_rate": "1MiB/s"})
    lab.add("a")
    with (lab.root / "a/profile").open("a") as profile:
        profile.write("; echo $$ >pid")
    resets = [signal.SIGKILL]

    def reset(progress: Progress) -> None:
        if progress.done_bytes and resets:
            os.killpg(int((lab.root / "a/pid").read_text()), resets.pop())

    async with AsyncCache(lab.homes["here"].path) as cache:
        await cache.import_file(create_files(lab.root / "model", 1, 8 * MIB))
        result = await cache.export("model", "copy", hosts="all", progress=reset)
    assert [(status.host, status.added) for status in result.hosts] == [("a", 1)]
    assert describe(lab.root / "a/copy") == describe(lab.root / "model")
    assert not resets


def test_machine_is_no_path_and_hint_has_the_meant_command(lab: Lab) -> None:
    lab.add("a", "b")
    source = create_files(lab.root / "model", 2, 10)
    lab.run("here", "import", "-t", "v 1", str(source))
    options = "-t", "v 1", "--include", "00", "--timeout", "1m", "--overwrite"
    for arguments, outputs in [
        (["--hosts", "a", "b"], ["a/model", "b/model"]),
        (["-Ob:data/"], ["b/data/model"]),
        (["here:copy"], ["here/copy"]),
    ]:
        result = lab.run("here", "--json", "export", "model", *arguments, *options)
        assert result.returncode == UsageError.exit_code
        follow_hint(lab, json.loads(result.stderr.splitlines()[-1]))
        for output in outputs:
            assert os.listdir(lab.root / output) == ["00"]

    for arguments in (["follow", "model", "me@a:"], ["once", "-i", "x", "-O", "a:x", "true"]):
        assert lab.run("here", *arguments).returncode == UsageError.exit_code
    with Cache(lab.homes["here"].path) as cache:
        with pytest.raises(UsageError):
            cache.export("model", "b", "v 1", hosts="a")
        for path in ("./b", "./b:x", "stranger:x"):
            cache.export("model", path, "v 1", hosts="a")
            assert describe(lab.root / "a" / path) == describe(source)
