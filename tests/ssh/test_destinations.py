"""Tests for the names of hosts and directories."""

from __future__ import annotations

from pathlib import Path

import pytest

from gossipcache.errors import UsageError
from gossipcache.ssh.destinations import list_slurm_hosts, parse_destinations, read_hostfile


def test_parse_destinations_combines_both_forms_without_duplicates() -> None:
    targets = ["me@a:/x:y", "[fe80::1]:", "b:./c:d", "./c:d"]
    assert parse_destinations(targets, ["b", "c"]) == [
        ("me@a", "/x:y"),
        ("fe80::1", ""),
        ("b", "./c:d"),
        ("c", "./c:d"),
    ]


@pytest.mark.parametrize(
    "host", ["-oProxyCommand=id", "me@-oX", "a;id", "$(id)", "`id`", "a b", "a\n", "a,b", "", "é"]
)
def test_parse_destinations_rejects_hostile_host(host: str) -> None:
    with pytest.raises(UsageError):
        parse_destinations(["/data"], [host])
    with pytest.raises(UsageError):
        parse_destinations([f"{host}:/data"], [])


@pytest.mark.parametrize(
    ("targets", "hosts"), [([], []), (["/data"], []), ([], ["a"]), (["a:/x"], ["b"]), ([""], ["a"])]
)
def test_parse_destinations_rejects_incomplete_input(targets: list[str], hosts: list[str]) -> None:
    with pytest.raises(UsageError):
        parse_destinations(targets, hosts)


def test_read_hostfile_returns_first_words(tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("# GPUs\ngpu1 slots=8\n\n  gpu2# spare\n")
    assert read_hostfile(str(tmp_path / "hosts")) == ["gpu1", "gpu2"]


def test_list_slurm_hosts_fails_outside_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SLURM_JOB_NODELIST", raising=False)
    with pytest.raises(UsageError):
        list_slurm_hosts()
