"""Tests that outsiders cannot join a cluster, read its traffic or replay it."""

import socket
import ssl
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest
import trio

from gossipcache.errors import NotPermitted
from gossipcache.home.identity import ensure_node_key_seed, write_credentials
from gossipcache.model.ids import Address, TaskId
from gossipcache.protocol.messages.records import ReadRecordsRequest, ReadRecordsResponse
from gossipcache.protocol.messages.schedule import HoldersRequest, HoldersResponse
from gossipcache.protocol.signing import Identity
from tests.control import call_api
from tests.e2e.cluster import (
    LIMIT_S,
    Node,
    create_cluster,
    list_open_files,
    random_file,
    wait_until,
)
from tests.e2e.cluster import Cluster as Nodes
from tests.fakes.authority import FakeCluster
from tests.forkserver import PYTHON_MODULE_COMMAND, run_forked
from tests.security.attacker import (
    connect_as,
    encode_gossip,
    join,
    key_of,
    make_cipher,
    member_record,
    open_udp_socket,
    send_datagrams,
)
from tests.security.recording_proxy import RecordingProxy, recording_proxy

OUTSIDER = Identity(b"stranger".ljust(32, b"."))
MARKER_CID = "a-cid-that-stands-out"


@dataclass
class RecordedCluster:
    """A two-node cluster in which traffic to the second node is recorded."""

    one: Node
    two: Node
    tap: RecordingProxy
    cluster: FakeCluster
    tapped: bytes
    """Content that was transferred through the recording proxy."""


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RecordedCluster]:
    folder, members = tmp_path_factory.mktemp("nodes"), FakeCluster()
    with recording_proxy() as tap, create_cluster(folder) as cluster:
        one = create_admitted_node(cluster, "first-of-the-two", members)
        two = create_admitted_node(cluster, "second-of-the-two", members)
        one.use_fork_server = False
        one.spawn()
        one.await_ready()
        two.spawn(one.address, "--advertise", f"127.0.0.1:{tap.port}")
        two.await_ready()
        tap.target = ("127.0.0.1", listening_port(two))
        one.expect_members(2)
        two.expect_members(2)
        one.import_file(random_file(folder / "content", 200_000), MARKER_CID)
        two.export(MARKER_CID, folder / "export")
        # The first node fetches these pieces through the tap.
        two.import_file(random_file(folder / "tapped", 200_000), "tapped")
        one.export("tapped", folder / "tapped-export")
        wait_until(lambda: len(tap.datagrams) >= 5, "datagrams pass the tap")
        yield RecordedCluster(one, two, tap, members, (folder / "tapped").read_bytes())


def create_admitted_node(cluster: Nodes, name: str, members: FakeCluster) -> Node:
    node = Node(cluster.directory, name, {})
    cluster.nodes.append(node)
    node.home.prepare()
    write_credentials(node.home, members.credentials(Identity(ensure_node_key_seed(node.home))))
    return node


def listening_port(node: Node) -> int:
    """Return the port that the node listens on, which differs from the advertised one."""
    with open(f"/proc/{node.pid}/net/tcp") as file:
        listening = {line.split()[9]: line.split()[1] for line in file if line.split()[3] == "0A"}
    for link in list_open_files(node.pid):
        if link.startswith("socket:") and link[8:-1] in listening:
            return int(listening[link[8:-1]].split(":")[1], 16)
    raise AssertionError("it does not listen")


def test_traffic_contains_no_plaintext(recorded: RecordedCluster) -> None:
    datagrams, streams = b"".join(recorded.tap.datagrams), bytes(recorded.tap.stream_bytes)
    assert len(streams) > len(recorded.tapped)
    for plain in (
        recorded.cluster.cluster_id,
        bytes.fromhex(recorded.one.id),
        b"of-the-two",
        b"127.0.0.1",
        MARKER_CID.encode(),
        recorded.tapped[:16],
        recorded.tapped[-16:],
    ):
        assert plain not in datagrams
        assert plain not in streams


def test_replayed_datagram_gets_no_response_and_has_no_effect(recorded: RecordedCluster) -> None:
    before = member_incarnations(recorded.two)
    with open_udp_socket() as replayer:
        replayer.setblocking(False)
        for datagram in recorded.tap.datagrams[:200]:
            replayer.sendto(datagram, recorded.tap.target or ("", 0))
        send_datagram_to_port(recorded.two, listening_port(recorded.two), b"the end")
        with pytest.raises(BlockingIOError):
            replayer.recv(2048)
    after = member_incarnations(recorded.two)
    assert after.keys() == before.keys()
    assert all(after[member] >= before[member] for member in before), "nobody is taken back"


def member_incarnations(node: Node) -> dict[tuple[str, ...], int]:
    """Return the incarnation of each member, keyed by ID, name, address and roles.

    Incarnations may legitimately increase after a refutation or a restart.
    """
    node.expect_members(2)
    return {
        (member["id"], member["name"], member["address"], *member["roles"]): member["incarnation"]
        for member in call_api(node.client, "GET", "/v1/members")["members"]
    }


def send_datagram_to_port(node: Node, port: int, datagram: bytes) -> None:
    before = node.metric("gossip_dropped_undecryptable")
    with open_udp_socket() as sender:
        sender.sendto(datagram, ("127.0.0.1", port))
    wait_until(
        lambda: node.metric("gossip_dropped_undecryptable") > before, "the datagram is judged"
    )


@pytest.mark.parametrize("others", [None, FakeCluster("another")], ids=["none", "another"])
def test_outsider_cannot_join_or_send_requests(
    recorded: RecordedCluster, others: FakeCluster | None
) -> None:
    credentials = None if others is None else others.credentials(OUTSIDER)
    asked = (
        (ReadRecordsRequest(task_ids=(TaskId(bytes(32)),)), ReadRecordsResponse),
        (HoldersRequest(task_id=TaskId(bytes(32))), HoldersResponse),
    )

    async def attack() -> None:
        async with connect_as(OUTSIDER, recorded.one, credentials) as (pool, victim):
            with pytest.raises(NotPermitted):
                await join(pool, victim, OUTSIDER, Address("127.0.0.1", 9))
            for message, reply in asked:
                with pytest.raises(NotPermitted):
                    await pool.request(victim, message, reply, LIMIT_S)
            with pytest.raises(NotPermitted):
                await pool.open_channel(victim)

    trio.run(attack)
    recorded.one.expect_members(2)


def test_client_that_skips_certificate_verification_is_refused(recorded: RecordedCluster) -> None:
    """The client presents either no certificate or one from another cluster."""
    host, port = recorded.one.address.rsplit(":", 1)
    for credentials in (None, FakeCluster("another").credentials(OUTSIDER)):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_alpn_protocols(["gossipcache/1"])
        if credentials is not None:
            with NamedTemporaryFile("w") as file:
                file.write(credentials.chain + OUTSIDER.export_private_key_pem())
                file.flush()
                context.load_cert_chain(file.name)
        with (
            socket.create_connection((host, int(port)), LIMIT_S) as raw,
            context.wrap_socket(raw) as stream,
            suppress(OSError),
        ):
            assert stream.recv(1000) == b""


@pytest.mark.slow
def test_unauthenticated_datagrams_are_dropped_and_counted(recorded: RecordedCluster) -> None:
    cluster_id = recorded.cluster.cluster_id
    record = member_record(OUTSIDER, Address("127.0.0.1", 9), cluster_id=cluster_id)
    plain = encode_gossip(OUTSIDER, record, cluster_id=cluster_id)
    before = recorded.one.metric("gossip_dropped_undecryptable")
    for_another = make_cipher(OUTSIDER).encrypt_datagram(plain, key_of(recorded.two))
    bent = bytearray(recorded.tap.datagrams[0])
    bent[-1] ^= 1
    send_datagrams(recorded.one, plain, for_another, bytes(bent), b"", b"x" * 80)
    assert recorded.one.metric("gossip_dropped_undecryptable") == before + 5
    refused = recorded.one.metric("gossip_dropped_unauthorized")
    send_datagrams(
        recorded.one, make_cipher(OUTSIDER).encrypt_datagram(plain, key_of(recorded.one))
    )
    assert recorded.one.metric("gossip_dropped_unauthorized") == refused + 1
    recorded.one.expect_members(2)


@pytest.mark.slow
@pytest.mark.parametrize("address", ["0.0.0.0:0", "192.0.2.1:0", "[::]:0"])
def test_standalone_node_refuses_non_loopback_address(tmp_path: Path, address: str) -> None:
    home = str(tmp_path / "home")
    command = [*PYTHON_MODULE_COMMAND, "gossipcache", "--home", home]
    refused = run_forked([*command, "node", "run", "--listen", address])
    assert refused.returncode == 10
    assert "cluster init" in refused.stderr


@pytest.mark.slow
def test_logs_and_command_output_contain_no_keys(recorded: RecordedCluster) -> None:
    hidden = [
        recorded.cluster.authority.signing_key.seed.hex(),
        ensure_node_key_seed(recorded.one.home).hex(),
    ]
    shown = [
        recorded.one.home.log_path.read_text(),
        Path(f"/proc/{recorded.one.pid}/cmdline").read_text(),
        Path(f"/proc/{recorded.one.pid}/environ").read_text(),
    ]
    for command in (["status"], ["config", "show"], ["doctor"], ["members"], ["ring"]):
        done = run_forked(
            [sys.executable, "-P", "-m", "gossipcache", "--home", str(recorded.one.home.path),
             "--json", *command],
        )  # fmt: skip
        shown += [done.stdout, done.stderr]
    for text in shown:
        for secret in hidden:
            assert secret not in text
