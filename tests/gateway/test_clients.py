"""Interoperability tests with real clients, which upload to one node and read from another.

Run them with `make clients`. Clients that are not installed are skipped.
"""

import gzip
import json
import os
import shutil
import socket
import struct
import subprocess
import sys
import time
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from gossipcache.testing import cluster
from tests.e2e.cluster import wait_until
from tests.gateway.conftest import WRITE_TOKEN, GatewayClient, write_token_file
from tests.gateway.huggingface.test_api import import_model
from tests.gateway.oci.test_api import digest_of

pytestmark = [pytest.mark.external, pytest.mark.clients]

LIMIT_S = 300.0
"""Bazel needs two minutes for its first build on a busy machine."""
Gateways = tuple[GatewayClient, GatewayClient]


@pytest.fixture(scope="module")
def gateways() -> Iterator[Gateways]:
    with cluster(nodes=2, settings={"gateway.listen": "127.0.0.1:0"}) as (one, two):
        yield GatewayClient(one), GatewayClient(two)


def run(*command: str | Path, **environment: str) -> str:
    """Run a program and return its output, or skip the test if it is not installed."""
    if shutil.which(command[0]) is None:
        pytest.skip(f"{command[0]} is not installed")
    done = subprocess.run(
        command,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=LIMIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stdout


def assert_same_tree(one: Path, two: Path) -> None:
    run("diff", "-r", one, two)


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Create a directory with a file large enough for multipart uploads."""
    directory = tmp_path_factory.mktemp("files")
    (directory / "sub").mkdir()
    (directory / "sub" / "é a+b").write_text("small")
    (directory / "large").write_bytes(os.urandom(20 * 2**20))
    return directory


def test_curl(gateways: Gateways, tmp_path: Path) -> None:
    one, two = gateways
    (tmp_path / "in").write_bytes(os.urandom(3 * 2**20))
    run("curl", "-sSfT", tmp_path / "in", f"http://{one.address}/cache/curl/")
    run("curl", "-sSfo", tmp_path / "out", f"http://{two.address}/cache/curl/in")
    assert (tmp_path / "out").read_bytes() == (tmp_path / "in").read_bytes()


def test_pip(gateways: Gateways, tmp_path: Path) -> None:
    one, two = gateways
    wheel = tmp_path / "cached_tool-1.0-py3-none-any.whl"
    about = "cached_tool-1.0.dist-info"
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("cached_tool.py", "")
        archive.writestr(
            f"{about}/METADATA", "Metadata-Version: 2.1\nName: cached-tool\nVersion: 1.0\n"
        )
        archive.writestr(
            f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        archive.writestr(f"{about}/RECORD", "")
    assert one("PUT", f"/cache/wheels/{wheel.name}", wheel.read_bytes()).status == 201
    wheels = f"http://{two.address}/cache/wheels/"
    run(
        sys.executable, "-m", "pip", "install", "--no-index", "--find-links", wheels,
        "--target", tmp_path / "site", "cached-tool",
    )  # fmt: skip
    assert (tmp_path / "site" / "cached_tool.py").exists()


def test_ccache(gateways: Gateways, tmp_path: Path) -> None:
    if shutil.which("gcc") is None:
        pytest.skip("gcc is not installed")
    source = tmp_path / "a.c"
    source.write_text(f"int f{os.getpid()}(void) {{ return 1; }}\n")
    for number, gateway in enumerate(gateways):
        environment = {
            "CCACHE_DIR": str(tmp_path / f"own-{number}"),
            "CCACHE_REMOTE_ONLY": "1",
            "CCACHE_REMOTE_STORAGE": f"http://{gateway.address}/cache/build-cache/ccache",
        }
        run("ccache", "gcc", "-c", source, "-o", tmp_path / "a.o", **environment)
        stats = dict(
            line.split("\t") for line in run("ccache", "--print-stats", **environment).splitlines()
        )
        assert stats["remote_storage_hit"] == str(number)


def test_sccache(gateways: Gateways, tmp_path: Path) -> None:
    if shutil.which("gcc") is None:
        pytest.skip("gcc is not installed")
    source = tmp_path / "a.c"
    source.write_text("int f(void) { return 1; }\n")
    for number, gateway in enumerate(gateways):
        environment = {
            "SCCACHE_SERVER_UDS": str(tmp_path / f"{number}.sock"),
            "SCCACHE_WEBDAV_ENDPOINT": f"http://{gateway.address}/cache/build-cache/sccache",
        }
        run("sccache", "--start-server", **environment)
        try:
            run("sccache", "gcc", "-c", source, "-o", tmp_path / "a.o", **environment)
            shown = run("sccache", "--show-stats", "--stats-format=json", **environment)
        finally:
            run("sccache", "--stop-server", **environment)
        assert sum(json.loads(shown)["stats"]["cache_hits"]["counts"].values()) == number


def test_bazel(gateways: Gateways, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Requires Bazel 7 or 8, because version 9 needs internet access for its first build."""
    monkeypatch.chdir(tmp_path)
    for name in ("WORKSPACE", "MODULE.bazel"):
        Path(name).touch()
    Path("BUILD").write_text('genrule(name = "now", outs = ["out"], cmd = "date +%s%N > $@")')
    built = []
    # The conda-forge build starts a helper that cannot find its shared libraries.
    libraries = str(Path(shutil.which("bazel") or "").parent.parent / "lib")
    for gateway in gateways:
        bazel = ("bazel", "--batch", f"--output_user_root={tmp_path}/{gateway.node.home.name}")
        cache = f"--remote_cache=http://{gateway.address}/cache/build-cache/bazel"
        flags = ("--noenable_bzlmod", "--enable_workspace", cache)
        run(*bazel, "build", *flags, "//:now", LD_LIBRARY_PATH=libraries)
        built.append(Path("bazel-bin/out").read_text())
    assert built[0] == built[1], "the second build takes the result of the first one"


@pytest.fixture
def layout(tmp_path: Path) -> Path:
    """Create a single-file image in OCI layout, as read by skopeo and buildah."""
    place = tmp_path / "image"
    blobs = place / "blobs" / "sha256"
    blobs.mkdir(parents=True)
    (tmp_path / "file").write_bytes(os.urandom(2**20))
    tar = subprocess.run(["tar", "-C", tmp_path, "-c", "file"], capture_output=True, check=True)
    layer = gzip.compress(tar.stdout, 1)

    def blob(data: bytes, kind: str) -> dict[str, object]:
        (blobs / digest_of(data)[7:]).write_bytes(data)
        media_type = f"application/vnd.oci.image.{kind}"
        return {"digest": digest_of(data), "size": len(data), "mediaType": media_type}

    about = {"type": "layers", "diff_ids": [digest_of(tar.stdout)]}
    config = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": about}).encode()
    manifest = {
        "schemaVersion": 2,
        "config": blob(config, "config.v1+json"),
        "layers": [blob(layer, "layer.v1.tar+gzip")],
    }
    named = blob(json.dumps(manifest).encode(), "manifest.v1+json")
    named["annotations"] = {"org.opencontainers.image.ref.name": "v1"}
    (place / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [named]}))
    (place / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    (tmp_path / "policy.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
    return place


def test_skopeo(gateways: Gateways, layout: Path, tmp_path: Path) -> None:
    one, two = gateways
    skopeo = ("skopeo", "--policy", tmp_path / "policy.json")
    there, back = (f"docker://{gateway.address}/tools/app:latest" for gateway in (one, two))
    run(*skopeo, "copy", "--dest-tls-verify=false", f"oci:{layout}:v1", there)
    run(*skopeo, "copy", "--src-tls-verify=false", back, f"oci:{tmp_path}/pulled:v1")
    blobs = sorted(path.name for path in (layout / "blobs" / "sha256").iterdir())
    assert sorted(path.name for path in (tmp_path / "pulled/blobs/sha256").iterdir()) == blobs
    assert '"latest"' in run("skopeo", "list-tags", "--tls-verify=false", back.rpartition(":")[0])
    run("skopeo", "delete", "--tls-verify=false", back)
    assert one("GET", "/v2/tools/app/manifests/latest").status == 404


@pytest.mark.parametrize("name", ["buildah", "podman"])
def test_buildah_and_podman(gateways: Gateways, layout: Path, tmp_path: Path, name: str) -> None:
    one, two = gateways
    tool = (
        name, "--root", tmp_path / "root", "--runroot", tmp_path / "run", "--storage-driver", "vfs",
    )  # fmt: skip
    policy = ("--signature-policy", tmp_path / "policy.json", "--tls-verify=false")
    there, back = (f"docker://{gateway.address}/tools/{name}:v1" for gateway in (one, two))
    image = run(*tool, "pull", *policy, f"oci:{layout}:v1").split()[-1]
    run(*tool, "push", *policy, image, there)
    run(*tool, "rmi", "--all")
    assert run(*tool, "pull", *policy, back).split()[-1] == image


@pytest.fixture
def docker(tmp_path: Path) -> Iterator[tuple[str | Path, ...]]:
    """Start an isolated Docker daemon without networking and yield its client command."""
    if shutil.which("dockerd") is None or os.geteuid() != 0:
        pytest.skip("dockerd is not installed, or this user is not root")
    address = tmp_path / "docker.sock"
    command: list[str | Path] = [
        "dockerd", "--host", f"unix://{address}", "--pidfile", tmp_path / "pid",
        "--data-root", tmp_path / "data", "--exec-root", tmp_path / "exec",
        "--storage-driver", "vfs", "--bridge", "none", "--iptables=false", "--ip6tables=false",
    ]  # fmt: skip
    with (
        open(tmp_path / "log", "wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log) as server,
    ):
        try:
            wait_until(address.exists, "docker listens")
            yield "docker", "--host", f"unix://{address}"
        finally:
            server.terminate()


def test_docker(gateways: Gateways, docker: tuple[str | Path, ...], tmp_path: Path) -> None:
    one, two = (f"{gateway.address}/tools/docker:v1" for gateway in gateways)
    (tmp_path / "file").write_bytes(os.urandom(2**20))
    run("tar", "-C", tmp_path, "-cf", tmp_path / "tar", "file")
    image = run(*docker, "import", tmp_path / "tar", one).strip()
    run(*docker, "push", one)
    run(*docker, "rmi", one)
    run(*docker, "pull", two)
    assert run(*docker, "images", "--quiet", "--no-trunc").split() == [image]


@pytest.fixture
def ctr(tmp_path: Path) -> Iterator[tuple[str | Path, ...]]:
    """Start an isolated containerd and yield its client command."""
    if shutil.which("containerd") is None or os.geteuid() != 0:
        pytest.skip("containerd is not installed, or this user is not root")
    address = tmp_path / "containerd.sock"
    (tmp_path / "config.toml").write_text(f"""
        version = 2
        root = "{tmp_path}/root"
        state = "{tmp_path}/state"
        disabled_plugins = ["io.containerd.grpc.v1.cri"]
        grpc.address = "{address}"
        ttrpc.address = "{address}.ttrpc"
    """)
    with (
        open(tmp_path / "log", "wb") as log,
        subprocess.Popen(["containerd", "-c", tmp_path / "config.toml"], stderr=log) as server,
    ):
        try:
            wait_until(address.exists, "containerd listens")
            yield "ctr", "--address", address, "images"
        finally:
            server.terminate()


def test_containerd(
    gateways: Gateways, layout: Path, ctr: tuple[str | Path, ...], tmp_path: Path
) -> None:
    """Check that containerd can use the gateway as a mirror and push to it."""
    one, two = (gateway.address for gateway in gateways)
    name = "docker.io/library/app:v1"
    skopeo = ("skopeo", "--policy", tmp_path / "policy.json", "copy", "--dest-tls-verify=false")
    run(*skopeo, f"oci:{layout}:v1", f"docker://{one}/{name}")
    mirror = tmp_path / "certs.d" / "docker.io"
    mirror.mkdir(parents=True)
    (mirror / "hosts.toml").write_text(f"""
        server = "https://registry-1.docker.io"
        [host."http://{two}"]
        capabilities = ["pull", "resolve"]
    """)
    run(*ctr, "pull", "--snapshotter", "native", "--hosts-dir", mirror.parent, name)
    run(*ctr, "push", "--plain-http", f"{two}/tools/pushed:v2", name)
    assert gateways[0]("GET", "/v2/tools/pushed/manifests/v2").status == 200


def test_oci_conformance_suite(gateways: Gateways, tmp_path: Path) -> None:
    """Run `conformance` from github.com/opencontainers/distribution-spec."""
    environment = {
        "OCI_REGISTRY": gateways[0].address,
        "OCI_TLS": "disabled",
        "OCI_DATA_SHA512": "false",
        "OCI_RESULTS_DIR": str(tmp_path),
    }
    assert "OCI Conformance Result: Pass" in run("conformance", **environment)


# Ollama


@contextmanager
def serve_ollama(home: Path) -> Iterator[dict[str, str]]:
    """Start an isolated Ollama server and yield the environment of its clients."""
    if shutil.which("ollama") is None:
        pytest.skip("ollama is not installed")
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    home.mkdir()
    environment = {"HOME": str(home), "OLLAMA_HOST": f"127.0.0.1:{port}", "OLLAMA_NO_CLOUD": "1"}

    def is_listening() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    with (
        open(home / "log", "wb") as log,
        subprocess.Popen(
            ["ollama", "serve"], env=os.environ | environment, stdout=log, stderr=log
        ) as server,
    ):
        try:
            wait_until(is_listening, "ollama listens")
            yield environment
        finally:
            server.terminate()


def make_gguf(size_bytes: int) -> bytes:
    """Return a model in GGUF version 3, with one tensor of random 32-bit floats."""

    def pack_string(text: bytes) -> bytes:
        return struct.pack("<Q", len(text)) + text

    string_type, float_type, alignment_bytes = 8, 0, 32
    header = b"GGUF" + struct.pack("<IQQ", 3, 1, 1)  # One tensor, and one item of metadata.
    header += pack_string(b"general.architecture") + struct.pack("<I", string_type)
    header += pack_string(b"llama")
    header += pack_string(b"output.weight") + struct.pack(
        "<IQIQ", 1, size_bytes // 4, float_type, 0
    )
    return header + bytes(-len(header) % alignment_bytes) + os.urandom(size_bytes)


def test_ollama(gateways: Gateways, tmp_path: Path) -> None:
    """Follow docs/how-to/gateways.md. Ollama transfers 100 MB or more in parts."""
    there, back = (f"{gateway.address}/team/chat:v1" for gateway in gateways)
    (tmp_path / "model.gguf").write_bytes(make_gguf(120 * 2**20))
    (tmp_path / "Modelfile").write_text("FROM ./model.gguf\n")
    with serve_ollama(tmp_path / "one") as environment:
        run("ollama", "create", "chat", "--file", tmp_path / "Modelfile", **environment)
        run("ollama", "cp", "chat", there, **environment)
        run("ollama", "push", "--insecure", there, **environment)
    with serve_ollama(tmp_path / "two") as environment:
        run("ollama", "pull", "--insecure", back, **environment)
        assert "llama" in run("ollama", "show", back, **environment)
    assert_same_tree(*(tmp_path / home / ".ollama/models/blobs" for home in ("one", "two")))


# Hugging Face Hub


def build_hub_environment(gateway: GatewayClient, home: Path) -> dict[str, str]:
    return {"HF_ENDPOINT": f"http://{gateway.address}", "HF_HOME": str(home), "HF_TOKEN": ""}


@pytest.mark.parametrize(("cid", "tag"), [("team/model", ""), ("team/model", "dev"), ("alone", "")])
def test_hf_downloads_imported_directory(
    gateways: Gateways, files: Path, tmp_path: Path, cid: str, tag: str
) -> None:
    one, two = gateways
    one.node.import_file(files, cid, tag)
    environment = build_hub_environment(two, tmp_path / "home")
    options = ("--revision", tag or "main", "--local-dir", tmp_path / "got")
    run("hf", "download", cid, *options, **environment)
    shutil.rmtree(tmp_path / "got" / ".cache")
    assert_same_tree(files, tmp_path / "got")


def test_hf_cache_verify_rejects_imported_directory(
    gateways: Gateways, files: Path, tmp_path: Path
) -> None:
    """The reference names this limit."""
    gateways[0].node.import_file(files, "team/verified")
    environment = build_hub_environment(gateways[1], tmp_path)
    run("hf", "download", "team/verified", **environment)
    with pytest.raises(AssertionError, match=r"(?i)checksum"):
        run("hf", "cache", "verify", "team/verified", **environment)


def test_hf_upload_fails_with_import_command(
    gateways: Gateways, files: Path, tmp_path: Path
) -> None:
    environment = build_hub_environment(gateways[0], tmp_path)
    with pytest.raises(AssertionError, match="gossipcache import --replace -i team/new "):
        run("hf", "upload", "team/new", files, ".", **environment)


def test_huggingface_hub_file_system(gateways: Gateways) -> None:
    hub = pytest.importorskip("huggingface_hub")
    one, two = gateways
    import_model(one.node, "datasets/team/data", {"a/b.txt": b"text"})
    there = hub.HfFileSystem(endpoint=f"http://{two.address}")
    assert there.find("datasets/team/data") == ["datasets/team/data/a/b.txt"]
    assert there.cat("datasets/team/data/a/b.txt") == b"text"
    with pytest.raises(hub.errors.BadRequestError, match="gossipcache import"):
        there.pipe_file("datasets/team/data/new.txt", b"text")


# Amazon S3


@pytest.fixture(scope="module")
def signed_gateways(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gateways]:
    """Yield two gateways that require signed requests."""
    tokens = tmp_path_factory.mktemp("signing") / "tokens"
    write_token_file(tokens)
    settings = {"gateway.listen": "127.0.0.1:0", "gateway.tokens": str(tokens)}
    environment = {
        "AWS_ACCESS_KEY_ID": "any",
        "AWS_SECRET_ACCESS_KEY": WRITE_TOKEN,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    with cluster(nodes=2, settings=settings) as (one, two), pytest.MonkeyPatch.context() as patch:
        patch.delenv("AWS_CA_BUNDLE", raising=False)  # rclone 1.60 fails if it is set.
        for name, value in environment.items():
            patch.setenv(name, value)
        yield GatewayClient(one), GatewayClient(two)


def s3_endpoint(gateway: GatewayClient) -> str:
    return f"http://{gateway.address}/s3"


def test_aws(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    one, two = (
        ("aws", "--endpoint-url", s3_endpoint(gateway), "s3") for gateway in signed_gateways
    )
    run(*one, "mb", "s3://aws")
    run(*one, "sync", files, "s3://aws/there")
    run(*two, "sync", "s3://aws/there", tmp_path)
    assert_same_tree(files, tmp_path)
    run(*two, "cp", "s3://aws/there/large", "s3://aws/copy")
    assert "copy" in run(*one, "ls", "s3://aws")
    run(*two, "rb", "--force", "s3://aws")
    assert "aws" not in run(*one, "ls")


def test_aws_syncs_and_spares_imported_directory(
    signed_gateways: Gateways, files: Path, tmp_path: Path
) -> None:
    one, two = signed_gateways
    one.node.import_file(files, "imported/model")
    aws = "aws", "--endpoint-url", s3_endpoint(two), "s3"
    run(*aws, "sync", "s3://imported/model", tmp_path / "model")
    assert_same_tree(files, tmp_path / "model")
    run(*aws, "rm", "s3://imported/model")
    with pytest.raises(AssertionError, match="Conflict"):
        run(*aws, "cp", files / "large", "s3://imported/model")
    run(*aws, "sync", "--delete", "--page-size", "1", "s3://imported", tmp_path)
    assert_same_tree(files, tmp_path / "model")


@pytest.mark.usefixtures("signed_gateways")  # For the credentials.
def test_clients_upload_when_other_of_two_machines_is_off(
    files: Path, layout: Path, tmp_path: Path
) -> None:
    with cluster(nodes=2, settings={"gateway.listen": "127.0.0.1:0"}) as (lost, survivor):
        lost.kill()
        gateway = GatewayClient(survivor)
        aws = "aws", "--endpoint-url", s3_endpoint(gateway), "s3"
        run(*aws, "mb", "s3://alone")
        run(*aws, "sync", files, "s3://alone/aws")
        remote = f':s3,provider=Other,env_auth,endpoint="{s3_endpoint(gateway)}":alone'
        run("rclone", "copy", files, f"{remote}/rclone")
        run(*aws, "sync", "s3://alone", tmp_path / "copy")
        for name in ("aws", "rclone"):
            assert_same_tree(files, tmp_path / "copy" / name)
        image = f"docker://{gateway.address}/app:v1"
        run(
            "skopeo", "--insecure-policy", "copy", "--dest-tls-verify=false", f"oci:{layout}", image
        )


def test_aws_sync_updates_file_of_the_same_size_with_exact_timestamps(
    signed_gateways: Gateways, tmp_path: Path
) -> None:
    one, two = signed_gateways
    sync = "aws", "--endpoint-url", s3_endpoint(two), "s3", "sync", "--exact-timestamps"
    for content in (b"old", b"new"):
        time.sleep(1)  # `LastModified` has whole seconds, and must differ between the versions.
        one.node.import_bytes(content, "weights/shard", replace=True)
        run(*sync, "s3://weights", tmp_path)
        assert (tmp_path / "shard").read_bytes() == content


def test_aws_sync_works_after_the_command_in_its_hint(
    signed_gateways: Gateways, files: Path
) -> None:
    sync = "aws", "--endpoint-url", s3_endpoint(signed_gateways[0]), "s3", "sync", files, "s3://new"
    with pytest.raises(AssertionError, match="NoSuchBucket") as refusal:
        run(*sync)
    run(*str(refusal.value).split("`")[1].split())
    run(*sync)


def test_rclone(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    one, two = (
        f':s3,provider=Other,env_auth,endpoint="{s3_endpoint(gateway)}":rclone'
        for gateway in signed_gateways
    )
    run("rclone", "copy", "--s3-upload-cutoff", "5M", files, one)
    run("rclone", "sync", two, tmp_path)
    assert_same_tree(files, tmp_path)
    run("rclone", "check", files, two)
    (tmp_path / "sub" / "é a+b").write_text("SMALL")
    run("rclone", "sync", "--checksum", tmp_path, one)
    assert run("rclone", "cat", f"{two}/sub/é a+b") == "SMALL"
    run("rclone", "check", tmp_path, two)
    run("rclone", "purge", two)


def test_rclone_webdav(gateways: Gateways, files: Path, tmp_path: Path) -> None:
    one, two = (f':webdav,url="http://{gateway.address}/cache":dav' for gateway in gateways)
    run("rclone", "copy", files, f"{one}/first")
    run("rclone", "move", f"{two}/first", f"{two}/second")
    run("rclone", "copy", f"{one}/second", tmp_path)
    assert_same_tree(files, tmp_path)
    with pytest.raises(AssertionError, match="directory not found"):
        run("rclone", "sync", "--retries=1", f"{one}/first", tmp_path)
    assert_same_tree(files, tmp_path)
    run("rclone", "mkdir", f"{one}/second/empty")
    assert "empty/" in run("rclone", "lsf", f"{two}/second").split()
    run("rclone", "purge", f"{two}/second")
    assert [entry.name for entry in gateways[0].node.list("dav/")] == ["dav/"]


def test_s3cmd(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    one, two = (
        (
            "s3cmd", "--config=/dev/null", "--no-ssl", f"--host={gateway.address}/s3",
            f"--host-bucket={gateway.address}/s3", "--region=us-east-1",
        )
        for gateway in signed_gateways
    )  # fmt: skip
    run(*one, "mb", "s3://s3cmd")
    run(*one, "sync", f"{files}/", "s3://s3cmd/there/")
    assert "upload:" not in run(*two, "sync", f"{files}/", "s3://s3cmd/there/")
    run(*two, "sync", "s3://s3cmd/there/", f"{tmp_path}/")
    assert_same_tree(files, tmp_path)
    run(*two, "mv", "s3://s3cmd/there/large", "s3://s3cmd/moved")
    assert "moved" in run(*one, "ls", "s3://s3cmd")
    run(*two, "rb", "--recursive", "--force", "s3://s3cmd")


def test_boto3(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    boto3 = pytest.importorskip("boto3")
    one, two = (
        boto3.client("s3", endpoint_url=s3_endpoint(gateway)) for gateway in signed_gateways
    )
    one.upload_file(str(files / "large"), "boto3", "large")
    two.download_file("boto3", "large", str(tmp_path / "large"))
    assert_same_tree(files / "large", tmp_path / "large")
    assert signed_gateways[1].node.read("boto3/large") == (files / "large").read_bytes()
    url = two.generate_presigned_url("get_object", Params={"Bucket": "boto3", "Key": "large"})
    run("curl", "-sSfo", tmp_path / "signed", url)
    assert_same_tree(files / "large", tmp_path / "signed")


def test_boto3_copies_presigns_and_reports_refusals(signed_gateways: Gateways, files: Path) -> None:
    boto3, config = pytest.importorskip("boto3"), pytest.importorskip("botocore.config")
    client = boto3.client("s3", endpoint_url=s3_endpoint(signed_gateways[0]))
    data, source = (files / "large").read_bytes(), {"Bucket": "boto3", "Key": "whole"}
    client.put_object(**source, Body=data, ACL="private")
    client.copy(source, "boto3", "copy")
    assert client.get_object(Bucket="boto3", Key="copy")["Body"].read() == data
    with pytest.raises(client.exceptions.ClientError, match="NotImplemented"):
        client.delete_object(**source, VersionId="older")
    with pytest.raises(client.exceptions.ClientError, match="NotImplemented"):
        client.put_object(**source, Body=b"", ACL="public-read")
    with pytest.raises(client.exceptions.ClientError, match="PreconditionFailed"):
        client.delete_object(**source, IfMatch='"other"')
    for version in ("s3", "s3v4"):
        options = config.Config(signature_version=version)
        signer = boto3.client("s3", endpoint_url=s3_endpoint(signed_gateways[0]), config=options)
        url = signer.generate_presigned_url("put_object", Params=source | {"Key": version})
        run("curl", "-sSfT", files / "large", url)
        assert client.head_object(Bucket="boto3", Key=version)["ContentLength"] == len(data)


@pytest.mark.parametrize("algorithm", ["CRC32", "SHA256"])
def test_boto3_reads_checksums_and_parts(
    signed_gateways: Gateways, files: Path, algorithm: str
) -> None:
    boto3 = pytest.importorskip("boto3")
    one, two = (
        boto3.client("s3", endpoint_url=f"http://{gateway.address}") for gateway in signed_gateways
    )
    data, target = (files / "large").read_bytes(), {"Bucket": "boto3", "Key": algorithm}
    one.upload_file(str(files / "large"), **target, ExtraArgs={"ChecksumAlgorithm": algorithm})
    found = two.get_object_attributes(**target, ObjectAttributes=["Checksum", "ObjectParts"])
    assert found["Checksum"]["ChecksumType"] == "COMPOSITE"
    parts = [
        two.get_object(**target, PartNumber=part["PartNumber"], ChecksumMode="ENABLED")
        for part in found["ObjectParts"]["Parts"]
    ]
    assert all(f"Checksum{algorithm}" in part for part in parts)
    assert b"".join(part["Body"].read() for part in parts) == data


def test_minio_py(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    minio = pytest.importorskip("minio")
    one, two = (
        minio.Minio(gateway.address, access_key="any", secret_key=WRITE_TOKEN, secure=False)
        for gateway in signed_gateways
    )
    bucket = {"bucket_name": "minio"}
    large = bucket | {"object_name": "é large"}
    one.make_bucket(**bucket)
    one.fput_object(**large, file_path=str(files / "large"))
    two.fget_object(**large, file_path=str(tmp_path / "large"))
    assert_same_tree(files / "large", tmp_path / "large")
    assert [found.object_name for found in two.list_objects(**bucket)] == ["é large"]
    run("curl", "-sSfo", tmp_path / "signed", two.presigned_get_object(**large))
    assert_same_tree(files / "large", tmp_path / "signed")
    two.remove_object(**large)
    two.remove_bucket(**bucket)
    assert not one.bucket_exists(**bucket)


def test_mc(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    if "MinIO" not in run("mc", "--version"):
        pytest.skip("mc is Midnight Commander")
    mc = ("mc", "--config-dir", tmp_path / "config")
    for alias, gateway in zip(("one", "two"), signed_gateways, strict=True):
        run(*mc, "alias", "set", alias, f"http://{gateway.address}", "any", WRITE_TOKEN)
    # The name of this bucket is also the path of another front end.
    run(*mc, "mb", "one/cache")
    run(*mc, "mirror", files, "one/cache/there")
    run(*mc, "mirror", "two/cache/there", tmp_path / "got")
    assert_same_tree(files, tmp_path / "got")
    for algorithm in ("CRC32C", "CRC32-FO", "CRC64NVME", "SHA256"):
        run(*mc, "cp", "--recursive", "--checksum", algorithm, files, f"one/cache/{algorithm}")
    run(*mc, "mv", "two/cache/there/large", "two/cache/moved")
    assert "moved" in run(*mc, "stat", "one/cache/moved")
    run(*mc, "rb", "--force", "two/cache")
    assert "cache" not in run(*mc, "ls", "one")


def test_restic(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    (tmp_path / "password").write_text("password")
    one, two = (
        (
            "restic", "--no-cache", "--password-file", tmp_path / "password",
            "--repo", f"s3:http://{gateway.address}/restic",
        )
        for gateway in signed_gateways
    )  # fmt: skip
    run(*one, "init")
    run(*one, "backup", files / "sub")
    run(*one, "backup", files)
    run(*two, "forget", "--group-by", "", "--keep-last", "1", "--prune")
    run(*one, "check", "--read-data")
    run(*two, "restore", "latest", "--target", tmp_path / "got")
    assert_same_tree(files, tmp_path / "got" / files.relative_to("/"))


def test_s3fs(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    s3fs = pytest.importorskip("s3fs")
    one, two = (s3fs.S3FileSystem(endpoint_url=s3_endpoint(gateway)) for gateway in signed_gateways)
    one.put(f"{files}/", "s3fs/there/", recursive=True)
    two.get("s3fs/there/", f"{tmp_path}/", recursive=True)
    assert_same_tree(files, tmp_path)
    two.mv("s3fs/there/large", "s3fs/moved")
    assert one.ls("s3fs", refresh=True) == ["s3fs/moved", "s3fs/there"]


def test_pyarrow(signed_gateways: Gateways) -> None:
    arrow = pytest.importorskip("pyarrow")
    fs, parquet = pytest.importorskip("pyarrow.fs"), pytest.importorskip("pyarrow.parquet")
    one, two = (
        fs.S3FileSystem(
            endpoint_override=f"{gateway.address}/s3", scheme="http", region="us-east-1"
        )
        for gateway in signed_gateways
    )
    table = arrow.table({"number": range(2_000_000)})
    parquet.write_table(table, "arrow/table.parquet", filesystem=one)
    assert parquet.read_table("arrow/table.parquet", filesystem=two).equals(table)


def test_pyarrow_reads_table_with_imported_partition(
    signed_gateways: Gateways, tmp_path: Path
) -> None:
    arrow = pytest.importorskip("pyarrow")
    fs, parquet = pytest.importorskip("pyarrow.fs"), pytest.importorskip("pyarrow.parquet")
    one, two = signed_gateways
    parquet.write_table(arrow.table({"number": range(10)}), tmp_path / "part.parquet")
    one.node.import_file(tmp_path, "tables/sales/day=1")
    one.node.import_file(tmp_path / "part.parquet", "tables/sales/day=2/part.parquet")
    s3 = fs.S3FileSystem(endpoint_override=f"{two.address}/s3", scheme="http", region="us-east-1")
    assert parquet.read_table("tables/sales", filesystem=s3).num_rows == 20


STREAM_TENSORS = """
import hashlib
from runai_model_streamer import SafetensorsStreamer, list_safetensors

with SafetensorsStreamer() as streamer:
    streamer.stream_files(list_safetensors("s3://models/chat/"))
    for name, tensor in streamer.get_tensors():
        print(name, "sha256:" + hashlib.sha256(tensor.numpy()).hexdigest())
"""


@pytest.mark.skipif("STREAMER_PYTHON" not in os.environ, reason="STREAMER_PYTHON is not set")
@pytest.mark.parametrize("path", ["", "/s3"])
def test_runai_model_streamer(signed_gateways: Gateways, tmp_path: Path, path: str) -> None:
    """This is vLLM's S3 loader. The target of each of its reads is a whole URL."""
    one, two = signed_gateways
    data = os.urandom(20 * 2**20)
    tensor = {"dtype": "U8", "shape": [len(data)], "data_offsets": [0, len(data)]}
    header = json.dumps({"weight": tensor}).encode()
    (tmp_path / "model.safetensors").write_bytes(struct.pack("<Q", len(header)) + header + data)
    one.node.import_file(tmp_path, "models/chat", replace=True)
    environment = {
        "AWS_ENDPOINT_URL": f"http://{two.address}{path}",
        "AWS_EC2_METADATA_DISABLED": "true",
        "RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING": "0",
    }
    output = run(os.environ["STREAMER_PYTHON"], "-c", STREAM_TENSORS, **environment)
    assert f"weight {digest_of(data)}" in output.splitlines()


def test_objects_survive_node_crash(signed_gateways: Gateways, files: Path, tmp_path: Path) -> None:
    """This test must run last, because it kills the first node."""
    one, two = (
        ("aws", "--endpoint-url", s3_endpoint(gateway), "s3") for gateway in signed_gateways
    )
    run(*one, "cp", files / "large", "s3://killed/large")
    signed_gateways[0].node.kill()
    run(*two, "cp", "s3://killed/large", tmp_path / "large")
    assert_same_tree(files / "large", tmp_path / "large")
