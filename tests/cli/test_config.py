"""Tests for the `config` commands."""

import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gossipcache.home.config_file import read_settings, update_config
from gossipcache.home.directory import Home
from tests.cli.conftest import RunCli
from tests.embedded import EmbeddedDaemon

COMMENTED_CONFIG = """\
# Managed by hand.
name = "a"  # as on the label

[store]
# The disk is small.
quota_bytes = "1GiB"  # for now
"""


@pytest.fixture
def config(home: Home) -> Path:
    home.prepare()
    home.config_path.write_text(COMMENTED_CONFIG)
    return home.config_path


def test_set_preserves_comments(run: RunCli, config: Path) -> None:
    assert run("config", "set", "store.quota_bytes", "2GiB").code == 0
    assert config.read_text() == COMMENTED_CONFIG.replace("1GiB", "2GiB")
    assert run("config", "get", "store.quota_bytes").out == f"{2 * 2**30}\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "",
        COMMENTED_CONFIG,
        'store.quota_bytes = "1GiB"\nlog_level = "info"',
        '"store.quota_bytes" = "1GiB"',
        'store = { quota_bytes = "1GiB" }',
        'store.quota_bytes = 1\nlog_level = "info"\nstore.idle_ttl_s = 5\n[transfer]\n',
    ],
)
def test_set_and_unset_round_trip_in_any_layout(run: RunCli, config: Path, text: str) -> None:
    config.write_text(text)
    values = {
        "store.idle_ttl_s": ("1h", 3600),
        "store.quota_bytes": ("5", 5),
        "transfer.max_uploads": ("3", 3),
        "zone": ("007", "007"),
        "join": ("127.0.0.1:1,127.0.0.1:2", ["127.0.0.1:1", "127.0.0.1:2"]),
        "insecure_plaintext": ("yes", True),
    }
    for key, (typed, _) in values.items():
        assert run("config", "set", key, typed).code == 0
    for key, (_, parsed) in values.items():
        assert run("--json", "config", "get", key).json["value"] == parsed
        assert run("config", "unset", key).code == 0
        assert run("--json", "config", "get", key).json["origin"] == "default"


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("get quota", "usage"),
        ("set quota 1GiB", "usage"),
        ("unset quota", "usage"),
        ("set store.quota_bytes plenty", "usage"),
        ("set gateway.listen 0.0.0.0:7811", "not_permitted"),
    ],
)
def test_config_is_unchanged_when_input_is_invalid(
    run: RunCli, config: Path, command: str, code: str
) -> None:
    assert run("--json", "config", *command.split()).error["code"] == code
    assert config.read_text() == COMMENTED_CONFIG


@pytest.mark.parametrize("key", ["nmae", "listen"])
def test_unset_repairs_invalid_file(run: RunCli, config: Path, key: str) -> None:
    config.write_text(f"{key} = 1\n{COMMENTED_CONFIG}")
    assert run("config", "unset", key).code == 0
    assert config.read_text() == COMMENTED_CONFIG


def test_set_makes_path_absolute(
    run: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    run("config", "set", "gateway.tokens", "tokens")
    assert run("config", "get", "gateway.tokens").out == f"{tmp_path}/tokens\n"


def test_set_preserves_symlink_and_mode(run: RunCli, config: Path, tmp_path: Path) -> None:
    target = config.rename(tmp_path / "dotfile")
    target.chmod(0o640)
    config.symlink_to(target)
    assert run("config", "set", "zone", "attic").code == 0
    assert "attic" in target.read_text()
    assert stat.S_IMODE(target.stat().st_mode) == 0o640


def test_set_is_refused_when_file_is_read_only(run: RunCli, config: Path) -> None:
    config.chmod(0o444)
    assert run("--json", "config", "set", "zone", "attic").error["code"] == "not_permitted"


def test_set_warns_when_environment_overrides(run: RunCli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOSSIPCACHE_ZONE", "cellar")
    assert "GOSSIPCACHE_ZONE" in run("config", "set", "zone", "attic").err
    assert run("config", "get", "zone").out == "cellar\n"


def test_limit_applies_to_running_node(run: RunCli, daemon: EmbeddedDaemon) -> None:
    changed = run("--json", "config", "set", "transfer.upload_rate", "1MiB/s")
    assert not changed.json["restart_needed"]
    assert daemon.node.services.limits.upload.rate == 2**20
    assert not run("--json", "config", "unset", "transfer.upload_rate").json["restart_needed"]
    assert daemon.node.services.limits.upload.rate is None
    assert run("--json", "config", "set", "zone", "attic").json["restart_needed"]


def test_update_keeps_all_changes_when_concurrent(home: Home) -> None:
    keys = ["drain_timeout_s", "store.quota_bytes", "transfer.max_uploads", "gateway.copies"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda key: update_config(home, {key: "7"}), keys))
    assert [read_settings(home, {})[key] for key in keys] == [7] * len(keys)


@pytest.mark.parametrize(
    ("text", "words", "hint"),
    [
        ("", "unset gateway.listn", "gateway.listen"),
        ("qouta = 1", "show", "config unset qouta"),
    ],
)
def test_hint_names_working_key_when_setting_is_invalid(
    run: RunCli, config: Path, text: str, words: str, hint: str
) -> None:
    config.write_text(text)
    result = run("config", *words.split())
    assert result.code == 2
    assert hint in result.err


def test_show_reports_origin_of_each_value(
    run: RunCli, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.prepare()
    home.config_path.write_text('name = "n"\n[store]\nquota_bytes = "1GiB"')
    monkeypatch.setenv("GOSSIPCACHE_LOG_LEVEL", "debug")
    settings = run("--json", "config", "show").json["settings"]
    values = {row["key"]: (row["value"], row["origin"]) for row in settings}
    assert values["name"] == ("n", "file")
    assert values["store.quota_bytes"] == (2**30, "file")
    assert values["log_level"] == ("debug", "environment")
    assert values["listen"] == ("127.0.0.1:0", "default")


def test_show_exits_2_when_key_is_misspelled(run: RunCli, home: Home) -> None:
    home.prepare()
    home.config_path.write_text("nmae = 1")
    result = run("config", "show")
    assert result.code == 2
    assert "nmae" in result.err
    assert "name" in result.err.splitlines()[-1]
