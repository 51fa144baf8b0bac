"""Mirror a real registry and a real S3 server on five nodes, for real clients.

Fake ones stand in for origins that are slow or fail.

Run them with `make clients`. They are skipped if the programs are not installed.
"""

import io
import json
import os
import shutil
import socket
import socketserver
import subprocess
import tarfile
import threading
import time
from base64 import b64encode, urlsafe_b64encode
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, utils

from bench.seaweedfs import find_free_ports
from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.fakes.origin import FakeOrigin, OriginRequest, OriginResponse
from tests.gateway.conftest import GatewayClient
from tests.gateway.oci.test_api import IMAGE, digest_of
from tests.gateway.oci.test_mirror import FakeRegistry
from tests.gateway.s3.test_mirror import SECRET_KEY, FakeBucket
from tests.gateway.test_clients import ctr, layout, run  # noqa: F401
from tests.gateway.test_tls import create_certificate

pytestmark = [pytest.mark.external, pytest.mark.clients]

NODES = 5
MAX_OVERHEAD_BYTES = 200_000
"""For the headers of all requests."""
BAD_RESPONSE_S = 2
SLOW_RESPONSE_S = 27.0
"""Just below the mirror's read timeout."""


class CountingProxy(socketserver.ThreadingTCPServer):
    """A TCP proxy for a port on loopback, which counts the bytes that the server sends."""

    daemon_threads = True

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._target = ("127.0.0.1", port)
        self.host = f"127.0.0.1:{self.server_address[1]}"
        self.chunk_sizes: list[int] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request: Any, client_address: object) -> None:
        with suppress(OSError), socket.create_connection(self._target) as server:
            threading.Thread(target=self.relay, args=(request, server, []), daemon=True).start()
            self.relay(server, request, self.chunk_sizes)

    def relay(self, source: socket.socket, sink: socket.socket, sizes: list[int]) -> None:
        with suppress(OSError):
            while data := source.recv(2**16):
                sizes.append(len(data))
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()


class TokenService(FakeOrigin):
    """Grants every scope, as a JSON Web Token that docker-registry accepts."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.cert_path, self._key_path = create_certificate(directory)

    def route(self, request: OriginRequest) -> OriginResponse:
        def encode(data: bytes) -> bytes:
            return urlsafe_b64encode(data).rstrip(b"=")

        cert = x509.load_pem_x509_certificate(self.cert_path.read_bytes())
        key = serialization.load_pem_private_key(self._key_path.read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        chain = [b64encode(cert.public_bytes(serialization.Encoding.DER)).decode()]
        scopes = [text.split(":") for name, text in parse_qsl(request.query) if name == "scope"]
        access = [{"type": s[0], "name": s[1], "actions": s[2].split(",")} for s in scopes]
        claims = {"iss": "test", "aud": "test", "exp": int(time.time()) + 300, "access": access}
        parts = ({"typ": "JWT", "alg": "ES256", "x5c": chain}, claims)
        signed = b".".join(encode(json.dumps(part).encode()) for part in parts)
        numbers = utils.decode_dss_signature(key.sign(signed, ec.ECDSA(hashes.SHA256())))
        token = signed + b"." + encode(b"".join(number.to_bytes(32) for number in numbers))
        return OriginResponse(body=json.dumps({"token": token.decode()}).encode())


@contextmanager
def run_server(port: int, *command: str | Path) -> Iterator[None]:
    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(is_listening, f"{command[0]} listens")
            yield
        finally:
            server.kill()


@contextmanager
def run_registry(directory: Path) -> Iterator[int]:
    """Run docker-registry with token authentication, and yield its port."""
    (port,) = find_free_ports(1)
    with TokenService(directory) as tokens:
        auth = {"realm": tokens.address, "service": "test", "issuer": "test"}
        config = {
            "version": "0.1",
            "http": {"addr": f"127.0.0.1:{port}"},
            "storage": {"filesystem": {"rootdirectory": str(directory / "registry")}},
            "auth": {"token": auth | {"rootcertbundle": str(tokens.cert_path)}},
        }
        (directory / "registry.yml").write_text(json.dumps(config))
        with run_server(port, "docker-registry", "serve", directory / "registry.yml"):
            yield port


@contextmanager
def run_seaweedfs(directory: Path) -> Iterator[int]:
    """Run SeaweedFS with the key `node`/`node-secret`, and yield its S3 port."""
    credentials = [{"accessKey": "node", "secretKey": "node-secret"}]
    identity = {"name": "node", "credentials": credentials, "actions": ["Admin", "Read", "Write"]}
    (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [
        f"{part}.port{kind}"
        for part in ("s3", "master", "volume", "filer")
        for kind in ("", ".grpc")
    ]
    ports = find_free_ports(len(names))
    with run_server(
        ports[0], "weed", "server", f"-dir={directory}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1",
        "-s3", f"-s3.config={directory}/s3.json", "-s3.port.iceberg=0", "-master.telemetry=false",
        "-master.volumeSizeLimitMB=1024", *map("-{}={}".format, names, ports, strict=True),
    ):  # fmt: skip
        yield ports[0]


def test_registry_sends_each_layer_once_when_five_nodes_pull(
    layout: Path,  # noqa: F811
    ctr: tuple[str | Path, ...],  # noqa: F811
    tmp_path: Path,
) -> None:
    skopeo = ("skopeo", "--policy", tmp_path / "policy.json", "copy")
    image_bytes = sum(path.stat().st_size for path in (layout / "blobs/sha256").iterdir())
    with ExitStack() as stack, ExitStack() as upstream:
        port = upstream.enter_context(run_registry(tmp_path))
        run(
            *skopeo,
            "--dest-tls-verify=false",
            f"oci:{layout}:v1",
            f"docker://127.0.0.1:{port}/team/app:v1",
        )
        proxy = stack.enter_context(CountingProxy(port))
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.oci_origins": f"http://{proxy.host}"}
        gateways = list(map(GatewayClient, stack.enter_context(cluster(NODES, settings))))

        def pull(gateway: GatewayClient) -> None:
            source = f"docker://{gateway.address}/{proxy.host.replace(':', '_')}/team/app:v1"
            target = f"oci:{tmp_path}/{gateway.node.home.name}:v1"
            run(*skopeo, "--src-tls-verify=false", source, target)

        with ThreadPoolExecutor(NODES) as pool:
            list(pool.map(pull, gateways))
        assert image_bytes < sum(proxy.chunk_sizes) < image_bytes + MAX_OVERHEAD_BYTES
        upstream.close()
        (tmp_path / "certs.d" / proxy.host).mkdir(parents=True)
        hosts = f'[host."http://{gateways[0].address}"]\ncapabilities = ["pull", "resolve"]\n'
        (tmp_path / "certs.d" / proxy.host / "hosts.toml").write_text(hosts)
        name = f"{proxy.host}/team/app:v1"
        run(*ctr, "pull", "--snapshotter", "native", "--hosts-dir", tmp_path / "certs.d", name)


def test_mirror_uses_login_that_skopeo_writes_for_namespace(tmp_path: Path) -> None:
    auth_file = tmp_path / "auth.json"
    auth_file.write_text("{}")
    with FakeRegistry() as registry:
        manifest, _ = registry.push("v1")
        settings = {
            "gateway.listen": "127.0.0.1:0",
            "gateway.oci_origins": registry.address,
            "gateway.oci_auth_file": str(auth_file),
        }
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(registry, "rejection", OriginResponse(200))  # It accepts any login.
            for namespace, password in (("other", "wrong"), ("team", "password")):
                options = (
                    "--authfile",
                    auth_file,
                    "--tls-verify=false",
                    "-u",
                    "user",
                    "-p",
                    password,
                )
                run("skopeo", "login", *options, f"{registry.host}/{namespace}")
        with cluster(1, settings) as (node,):
            name = f"{GatewayClient(node).address}/{registry.host.replace(':', '_')}/team/app:v1"
            found = run("skopeo", "inspect", "--raw", "--tls-verify=false", f"docker://{name}")
    assert found.encode() == manifest


def test_bucket_sends_each_object_once_when_five_nodes_sync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "source"
    source.mkdir()
    files = {"multipart": os.urandom(32 * 2**20), "é a+b=c": os.urandom(2**21), "empty": b""}
    for name, data in files.items():
        (source / name).write_bytes(data)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "node")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "node-secret")
    with ExitStack() as stack, ExitStack() as upstream:
        port = upstream.enter_context(run_seaweedfs(tmp_path))
        origin = ("aws", "--endpoint-url", f"http://127.0.0.1:{port}", "s3")
        run(*origin, "mb", "s3://data")
        run(*origin, "sync", source, "s3://data")
        proxy = stack.enter_context(CountingProxy(port))
        settings = {
            "gateway.listen": "127.0.0.1:0",
            "gateway.s3_origins": f"http://{proxy.host}/data",
            "gateway.s3_ttl_s": 0,
        }
        gateways = list(map(GatewayClient, stack.enter_context(cluster(NODES, settings))))

        def sync(gateway: GatewayClient) -> None:
            target = tmp_path / gateway.node.home.name
            shutil.rmtree(target, ignore_errors=True)
            aws = ("aws", "--endpoint-url", f"http://{gateway.address}", "s3")
            run(*aws, "sync", "s3://data", target, AWS_SECRET_ACCESS_KEY="not the node's")
            run("diff", "-r", source, target)

        with ThreadPoolExecutor(NODES) as pool:
            list(pool.map(sync, gateways))
        assert 0 < sum(proxy.chunk_sizes) - sum(map(len, files.values())) < MAX_OVERHEAD_BYTES
        (source / "empty").write_text("changed")
        run(*origin, "cp", source / "empty", "s3://data/empty")
        sync(gateways[0])
        upstream.close()
        # An old listing could make a sync delete files. A cached object can still be read by name.
        with pytest.raises(AssertionError, match="ServiceUnavailable"):
            sync(gateways[1])
        aws = ("aws", "--endpoint-url", f"http://{gateways[1].address}", "s3")
        assert run(*aws, "cp", "s3://data/empty", "-") == "changed"


def inject_fault(origin: FakeOrigin, fault: str, patch: pytest.MonkeyPatch) -> None:
    """Make the downloads of large files misbehave, once the gateway has sent its headers."""
    route = origin.route

    def route_badly(request: OriginRequest) -> OriginResponse:
        response = route(request)
        if request.method != "GET" or len(response.body) < 2**20:
            return response
        time.sleep(SLOW_RESPONSE_S if fault == "slow" else BAD_RESPONSE_S)
        if fault == "corrupt":
            response.body = bytes(len(response.body))
        if fault == "refusing":
            return OriginResponse(404)
        if fault == "flaky" and not origin.downloads[request.path]:
            return OriginResponse(503)
        return response

    patch.setattr(origin, "route", route_badly)
    if fault == "flaky":
        patch.setattr(origin, "disconnect_after_bytes", 2**20)


def push_image(registry: FakeRegistry, layer_count: int) -> None:
    def add(data: bytes, kind: str) -> dict[str, object]:
        registry.content[digest_of(data)] = data
        media_type = f"application/vnd.oci.image.{kind}"
        return {"mediaType": media_type, "digest": digest_of(data), "size": len(data)}

    layers = []
    for number in range(layer_count):
        archive, member = io.BytesIO(), tarfile.TarInfo(str(number))
        member.size = 2 * 2**20
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.addfile(member, io.BytesIO(os.urandom(member.size)))
        layers.append(add(archive.getvalue(), "layer.v1.tar"))
    rootfs = {"type": "layers", "diff_ids": [layer["digest"] for layer in layers]}
    config = add(json.dumps({"os": "linux", "rootfs": rootfs}).encode(), "config.v1+json")
    manifest = {"schemaVersion": 2, "mediaType": IMAGE, "config": config, "layers": layers}
    data = registry.content["v1"] = json.dumps(manifest).encode()
    add(data, "manifest.v1+json")


on_each_fault = pytest.mark.parametrize(
    ("fault", "succeeds"),
    [("slow", True), ("flaky", True), ("refusing", False), ("corrupt", False)],
)


@on_each_fault
def test_containerd_pulls_twelve_layers_or_fails_when_registry_misbehaves(
    ctr: tuple[str | Path, ...],  # noqa: F811
    tmp_path: Path,
    fault: str,
    succeeds: bool,
) -> None:
    with ExitStack() as stack:
        registry = stack.enter_context(FakeRegistry())
        registry.token = ""
        push_image(registry, 12)
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.oci_origins": registry.address}
        one, two = map(GatewayClient, stack.enter_context(cluster(2, settings)))

        def pull(gateway: GatewayClient) -> None:
            name = f"{gateway.address}/{registry.host.replace(':', '_')}/team/app:v1"
            # Within a namespace, containerd resumes from the corrupt bytes of a failed pull.
            namespace = gateway.node.home.name
            options = "--snapshotter", "native", "--plain-http"
            run(*ctr, "pull", *options, name, CONTAINERD_NAMESPACE=namespace)

        with pytest.MonkeyPatch.context() as patch:
            inject_fault(registry, fault, patch)
            with nullcontext() if succeeds else pytest.raises(AssertionError):
                pull(one)
        time.sleep(2 * BAD_RESPONSE_S)  # A fetch outlives its client, and the next would join it.
        pull(two)


@on_each_fault
def test_s5cmd_copies_objects_or_fails_when_bucket_misbehaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str, succeeds: bool
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "node")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
    files = {str(number): os.urandom(2 * 2**20) for number in range(12)}
    with ExitStack() as stack:
        bucket = stack.enter_context(FakeBucket())
        for name, data in files.items():
            bucket.put(name, data)
        settings = {"gateway.listen": "127.0.0.1:0", "gateway.s3_origins": f"{bucket.address}/data"}
        gateways = list(map(GatewayClient, stack.enter_context(cluster(2, settings))))

        def copy(gateway: GatewayClient) -> None:
            target, script = tmp_path / gateway.node.home.name, tmp_path / gateway.address
            script.write_text("".join(f"cp s3://data/{name} {target}/\n" for name in files))
            endpoint = f"http://{gateway.address}"
            with nullcontext() if succeeds else pytest.raises(AssertionError):
                run("s5cmd", "--endpoint-url", endpoint, "--retry-count", "2", "run", script)
            copied = {path.name: path.read_bytes() for path in target.glob("*")}
            assert copied == (files if succeeds else {})

        inject_fault(bucket, fault, monkeypatch)
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(copy, gateways))
        if fault == "slow":
            assert set(bucket.downloads.values()) == {1}
