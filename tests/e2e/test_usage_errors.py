"""Tests that common usage mistakes produce an error with the cause and a hint."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossipcache.cli.app import main
from tests.e2e.cluster import Node, create_cluster

DIGEST = "0123456789abcdef" * 4

MISTAKES = [
    # Names
    ("import -i x weights.bin more.bin", 2, "2 paths under one name"),
    ("export model out", 3, "model has tag latest\nhint: specify -t latest"),
    ("export model latest out", 2, "unexpected argument 'out'"),
    ("export model:latest out", 3, "if latest is the tag, use model with -t latest"),
    ("export docker -t v1 out", 3, "docker:v1 exists without a tag"),
    ("export nothing out", 3, "gossipcache cluster init"),
    ("stat plain -t v1", 3, "plain has no tag\nhint: omit the tag"),
    (f"stat {DIGEST}", 3, f"include the algorithm: sha256:{DIGEST}"),
    (f"stat sha256:{DIGEST[:12]}", 3, "64 hex digits"),
    (f"export plain out --digest {DIGEST}", 2, "invalid digest"),
    ("delete 'mod*'", 3, "wildcards"),
    ("delete plain model", 2, "unexpected argument 'model'"),
    ("export ./out plain", 3, "not a path"),
    # Paths
    ("import https://example.com/x.bin", 2, "example.com/x.bin"),
    ("export plain me@build-7:/x.bin", 2, "me@build-7:"),
    ("import missing.bin", 2, "missing.bin: it does not exist"),
    ("export plain folder", 8, "folder: it is a directory"),
    ("export plain weights.bin", 8, "add --overwrite"),
    ("export plain new/folder/x", 2, "new/folder: the directory does not exist"),
    # Values
    ("import --ttl 24 weights.bin", 2, "24h for hours or 24d for days"),
    (
        "import --copies 5 weights.bin",
        0,
        "1 of 5 copies were created (no other node is online)",
    ),
    ("import -i plain more.bin", 8, "use --replace"),
    ("export plain -o out", 2, "did you mean '-O'?"),
    ("ls nothing", 0, "no files starting with 'nothing'"),
    # Commands
    ("get plain", 2, " export'?"),
    ("exprot plain", 2, " export'?"),
    ("send weights.bin", 2, "--to HOST:DIR"),
    ("send weights.bin --to /data", 2, "--hosts A,B"),
    # Nodes
    ("node start", 0, "ready node="),
    ("node start --listen 127.0.0.1:1", 1, "node restart"),
    ("--home new node start --listen here", 2, "HOST:PORT, such as 127.0.0.1:7101"),
    ("--home new node start --join http://127.0.0.1:1", 2, "invalid address"),
    ("--home new join 127.0.0.1:7101", 2, "gossipcache cluster invite"),
    ("--home new join missing.txt", 2, "invalid invite token"),
    ("--home weights.bin ls", 2, "weights.bin is not a directory"),
    ("--home /proc/new ls", 10, "cannot create the home directory /proc/new"),
]


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with create_cluster(tmp_path_factory.mktemp("nodes")) as cluster:
        (node,) = cluster.start(1)
        content = node.home.path / "content"
        content.write_bytes(b"weights")
        node.import_file(content, "plain")
        node.import_file(content, "model", tag="latest")
        node.import_file(content, "docker:v1")
        yield node


@pytest.mark.parametrize(("line", "code", "answer"), MISTAKES, ids=[line for line, *_ in MISTAKES])
def test_usage_mistake_reports_cause_and_hint(
    node: Node,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    line: str,
    code: int,
    answer: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "folder").mkdir()
    for name in ("weights.bin", "more.bin"):
        (tmp_path / name).write_text(name)
    assert main(["--home", str(node.home.path), *shlex.split(line)]) == code
    out, err = capfd.readouterr()
    assert answer in out + err
    assert sorted(path.name for path in tmp_path.iterdir()) == ["folder", "more.bin", "weights.bin"]
