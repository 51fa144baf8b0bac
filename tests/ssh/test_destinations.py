"""Tests for the names of hosts and directories."""

from pathlib import Path

import pytest

from gossipcache.errors import UsageError
from gossipcache.ssh.destinations import (
    expand_hosts,
    list_slurm_hosts,
    parse_destinations,
    read_hostfile,
    split_host_list,
)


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


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("gpu[1-3], login", "gpu1 gpu2 gpu3 login"),
        ("me@gpu[09-10,7].lab", "me@gpu09.lab me@gpu10.lab me@gpu7.lab"),
        ("r[1-2]n[1-2],r1n1", "r1n1 r1n2 r2n1 r2n2"),
        ("me@[fe80::1]", "me@fe80::1"),
    ],
)
def test_host_list_expands_ranges(text: str, hosts: str) -> None:
    assert expand_hosts(split_host_list(text)) == hosts.split()


@pytest.mark.parametrize(
    ("target", "host", "directory"),
    [
        ("ssh://me@a:2222/x:y", "ssh://me@a:2222", "/x:y"),
        ("ssh://[fe80::1]:2222/~/x", "ssh://[fe80::1]:2222", "~/x"),
        ("ssh://a[1-1]:2222", "ssh://a1:2222", ""),
        ("ssh://me@[fe80::1]/", "me@fe80::1", "/"),
        ("a:2222", "a", "2222"),
    ],
)
def test_only_a_uri_has_a_port(target: str, host: str, directory: str) -> None:
    assert parse_destinations([target], []) == [(host, directory)]


@pytest.mark.parametrize(
    "host",
    [
        "a:22",
        "ssh://",
        "ssh://-oX:22",
        "ssh://$(id)@a:22",
        "ssh://a:x",
        "ssh://a:65536",
        "ssh://a/x",
    ],
)
def test_expand_hosts_rejects_invalid_port_or_uri(host: str) -> None:
    with pytest.raises(UsageError):
        expand_hosts([host])


def test_parse_destinations_expands_range_before_the_colon() -> None:
    assert parse_destinations(["gpu[1-2]:/[3]"], []) == [("gpu1", "/[3]"), ("gpu2", "/[3]")]


@pytest.mark.parametrize("text", ["gpu[4-1]", "gpu[1-", "gpu[a-c]", "gpu[1-999999999]"])
def test_host_list_rejects_invalid_range(text: str) -> None:
    with pytest.raises(UsageError):
        expand_hosts(split_host_list(text))


def test_read_hostfile_returns_first_words(tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("# GPUs\ngpu1 slots=8\n\n  gpu2# spare\n")
    assert read_hostfile(str(tmp_path / "hosts")) == ["gpu1", "gpu2"]


def test_list_slurm_hosts_fails_outside_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SLURM_JOB_NODELIST", raising=False)
    with pytest.raises(UsageError):
        list_slurm_hosts()
