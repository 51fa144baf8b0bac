"""Tests for what an invite grants, and for leaving a cluster, with real nodes on loopback."""

from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from gossipcache.errors import NotFound, NotPermitted
from gossipcache.model.ids import INTERNAL_PREFIX
from tests.e2e.cluster import Node, create_cluster, random_file, wait_until
from tests.e2e.test_clusters import run_on_loopback as run
from tests.gateway.conftest import GatewayClient
from tests.gateway.oci.test_api import push_image
from tests.gateway.s3.test_api import create_upload
from tests.gateway.s3.test_multipart import complete

pytestmark = pytest.mark.usefixtures("forked_commands")
REFUSED = NotPermitted.exit_code


@pytest.fixture
def create_node(tmp_path: Path) -> Iterator[Callable[[], Node]]:
    with create_cluster(tmp_path) as cluster:
        try:
            yield cluster.create_node
        finally:
            for node in cluster.nodes:
                node.run("node", "stop")


@pytest.fixture
def founder(create_node: Callable[[], Node]) -> Node:
    node = create_node()
    run(node, "cluster", "init")
    return node


@pytest.fixture
def files(tmp_path: Path) -> list[str]:
    return [str(random_file(tmp_path / f"file-{number}", 1000)) for number in range(2)]


def invite(node: Node, *options: str) -> str:
    return str(run(node, "cluster", "invite", *options)["code"])


def join_with_gateway(node: Node, token: str) -> GatewayClient:
    run(node, "config", "set", "name", node.name)  # Nodes with one name count as one machine.
    run(node, "config", "set", "gateway.listen", "127.0.0.1:0")
    run(node, "join", token)
    return GatewayClient(cast(Any, SimpleNamespace(home=node.home.path)))


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--write", "job/", "--write", "oci/job"]])
def test_job_replaces_its_names_when_it_has_moved_to_another_machine(
    create_node: Callable[[], Node], founder: Node, files: list[str], options: list[str]
) -> None:
    token = invite(founder, *options)
    for file in files:
        node = create_node()
        gateway = join_with_gateway(node, token)
        run(node, "import", "--replace", "-i", "job/cli", file)
        content = Path(file).read_bytes()
        assert gateway("PUT", "/cache/job/http", content).status in (201, 204)
        assert gateway("PUT", "/s3/job").status == 200
        upload = create_upload(gateway, "/s3/job/multipart")
        etag = gateway("PUT", f"{upload}&partNumber=1", content).headers["etag"]
        assert complete(gateway, upload, etag).status == 200
        push_image(gateway, "latest", "job")
        assert run(node, "cluster", "leave")["remaining_bytes"] > 0
    for name in ("job/cli", "job/http", "job/multipart"):
        copy = founder.home.path.parent / name.replace("/", "-")
        run(founder, "export", "-i", name, "-O", str(copy))
        assert copy.read_bytes() == content
    assert len(run(founder, "members")["members"]) == 1
    run(founder, "doctor")


@pytest.mark.slow
def test_peer_writes_only_what_its_invite_allows(
    create_node: Callable[[], Node], founder: Node, files: list[str]
) -> None:
    node = create_node()
    run(founder, "import", "-i", "models/a", files[0])
    gateway = join_with_gateway(node, invite(founder, "--read-only"))
    assert gateway("GET", "/cache/models/a").status == 200
    assert gateway("PUT", "/cache/notes", b"x").status == 403
    run(node, "import", "--by-digest", files[1], exit_code=REFUSED)
    run(node, "delete", "-i", "models/a", exit_code=REFUSED)

    run(node, "join", invite(founder, "--write", "models/"))
    run(node, "import", "-i", "notes", files[1], exit_code=REFUSED)
    run(node, "import", "--replace", "-i", "models/a", files[1])

    run(node, "join", invite(founder))
    run(node, "import", "-i", "notes", files[1])
    run(node, "import", "-i", "models/b", files[1])


@pytest.mark.slow
def test_join_is_redirected_by_peer_until_invite_is_used_up(
    create_node: Callable[[], Node], founder: Node
) -> None:
    address = run(create_node(), "join", invite(founder, "--read-only"))["listen"]
    token = invite(founder, "--address", address, "--uses", "1")
    node = create_node()
    assert run(node, "join", token)["members"] == 3
    run(node, "join", token)
    run(create_node(), "join", token, exit_code=REFUSED)


@pytest.mark.slow
def test_revoke_names_open_invite_of_node(create_node: Callable[[], Node], founder: Node) -> None:
    created = run(founder, "cluster", "invite", "--read-only")
    node_id = run(create_node(), "join", created["code"])["node"]
    assert f"cluster revoke {created['invite']}" in founder.run("cluster", "revoke", node_id).stderr


@pytest.mark.slow
def test_gc_and_leave_do_not_mention_the_records_of_invites(
    create_node: Callable[[], Node], founder: Node
) -> None:
    node = create_node()
    run(node, "config", "set", "name", node.name)
    run(node, "join", invite(founder, "--role", "auto", "--uses", "1"), "--listen", "0.0.0.0:0")
    wait_until(lambda: run(node, "status")["node"]["store_bytes"] > 0, "the record is copied")
    assert run(node, "gc", "--all")["kept_last_copies"] == 0
    run(node, "cluster", "leave")
    assert INTERNAL_PREFIX not in founder.run("cluster", "leave").stderr


@pytest.mark.slow
def test_node_runs_standalone_and_can_rejoin_when_it_has_left(
    create_node: Callable[[], Node], founder: Node, files: list[str]
) -> None:
    node, token = create_node(), invite(founder, "--write", "alone")
    run(node, "join", token, "--listen", "0.0.0.0:0")
    run(founder, "cluster", "leave", exit_code=REFUSED)
    run(node, "cluster", "leave")
    assert node.run("import", "-i", "alone", files[0]).returncode == 0
    run(node, "join", token)
    wait_until(lambda: founder.run("stat", "-i", "alone").returncode == 0, "it is republished")
    run(founder, "cluster", "leave", "--force")


@pytest.mark.slow
def test_revoke_with_nodes_is_refused_when_trusted_machine_was_forgotten(
    create_node: Callable[[], Node], founder: Node
) -> None:
    trusted = run(founder, "cluster", "invite")
    unused = run(founder, "cluster", "invite", "--read-only")
    stolen = create_node()
    node_id = run(stolen, "join", trusted["code"])["node"]
    run(stolen, "node", "stop")
    forget = ("cluster", "forget", node_id, "--yes")
    wait_until(lambda: founder.run(*forget).returncode == 0, "it is forgotten")
    run(founder, "node", "restart")
    run(founder, "cluster", "revoke", node_id, exit_code=NotFound.exit_code)
    run(founder, "cluster", "revoke", trusted["invite"], "--with-nodes", exit_code=REFUSED)
    run(founder, "cluster", "revoke", trusted["invite"])
    run(founder, "cluster", "revoke", unused["invite"], "--with-nodes")


@pytest.mark.slow
def test_doctor_warns_until_recovery_key_has_been_moved(
    create_node: Callable[[], Node], tmp_path: Path
) -> None:
    node, key = create_node(), tmp_path / "key"
    run(node, "cluster", "init", "--recovery-file", str(key))
    assert "recovery key" in [item["check"] for item in run(node, "doctor")["checks"]]
    key.unlink()
    assert "recovery key" not in [item["check"] for item in run(node, "doctor")["checks"]]


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--read-only", "--write=jobs/"])
def test_doctor_passes_when_node_is_not_trusted(
    create_node: Callable[[], Node], founder: Node, option: str
) -> None:
    node = create_node()
    run(node, "join", invite(founder, option))
    run(node, "doctor")
