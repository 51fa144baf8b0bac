"""Validate `deploy/helm` against a real Kubernetes API server. Run with `make deploy`.

The API server has no nodes, so `tests.kubelet` runs the pods in network namespaces. The tests are
skipped if a program is missing, and those that run pods also need root.
"""

import base64
import hashlib
import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from bench.netns import Machine, Network, create_network, get_namespaces_unavailable_reason
from gossipcache.home.directory import Home
from gossipcache.home.node_lock import read_running_node
from tests.e2e.cluster import random_file, wait_until
from tests.kubelet import Pod

pytestmark = [pytest.mark.external, pytest.mark.kubernetes]

CHART = Path(__file__).parents[1] / "deploy" / "helm" / "gossipcache"
PROGRAMS = ("etcd", "kube-apiserver", "kubectl", "helm")
GATEWAY_PORT = 7811


@pytest.fixture(scope="module")
def kubeconfig(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Start a local API server and yield a kubeconfig for it."""
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        pytest.skip(f"not installed: {', '.join(missing)}")
    directory = tmp_path_factory.mktemp("kubernetes")
    key, tokens, settings = directory / "key.pem", directory / "tokens", directory / "kubeconfig"
    key.write_bytes(
        ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
    )
    tokens.write_text("secret,admin,admin,system:masters\n")
    client, peer, port = free_port(), free_port(), free_port()
    etcd, server = f"http://127.0.0.1:{client}", f"https://127.0.0.1:{port}"
    here = {"server": server, "insecure-skip-tls-verify": True}
    settings.write_text(json.dumps({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "clusters": [{"name": "test", "cluster": here}],
        "users": [{"name": "test", "user": {"token": "secret"}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }))  # fmt: skip
    commands = [
        [
            "etcd", f"--data-dir={directory / 'etcd'}",
            f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}",
            f"--listen-peer-urls=http://127.0.0.1:{peer}",
        ],
        [
            "kube-apiserver", f"--etcd-servers={etcd}", f"--cert-dir={directory}",
            "--bind-address=127.0.0.1", f"--secure-port={port}",
            "--service-cluster-ip-range=10.96.0.0/16", f"--token-auth-file={tokens}",
            f"--service-account-issuer={server}", f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        ],
    ]  # fmt: skip
    with ExitStack() as stack, open(directory / "log", "w") as log:
        for command in commands:
            process = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
            stack.callback(process.kill)
        wait_until(lambda: has_default_namespace(settings), "the API server answers")
        yield settings


def has_default_namespace(settings_file: Path) -> bool:
    command = ("kubectl", "get", "namespace", "default", f"--kubeconfig={settings_file}")
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


VALUES: dict[str, dict[str, Any]] = {
    "defaults": {},
    "invite": {"inviteSecret": "invite"},
    "all values": {
        "imagePullSecrets": [{"name": "registry"}],
        "clusterSecret": "cluster",
        "zone": "oslo",
        "gateway": {
            "tokenSecret": "tokens",
            "tlsSecret": "tls",
            "hubOrigin": "https://huggingface.co",
            "ociOrigins": ["docker.io", "http://registry.example:5000"],
            "s3Origins": ["https://s3.eu-west-1.amazonaws.com/bucket"],
            "ociAuthSecret": "registry",
        },
        "containerd": {"enabled": True},
        "metrics": {"enabled": True},
        "env": {"GOSSIPCACHE_GATEWAY_COPIES": 3},
        "envSecret": "aws",
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"operator": "Exists"}],
    },
}


def run(*command: str | Path) -> str:
    """Run a program and assert that it succeeds without warnings."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr + done.stdout
    return done.stdout


class Namespace:
    """A namespace on the API server."""

    def __init__(self, kubeconfig: Path, directory: Path) -> None:
        name = hashlib.sha256(bytes(directory)).hexdigest()[:16]
        self.options = (f"--kubeconfig={kubeconfig}", f"--namespace={name}")
        self._values_path = directory / "values.yaml"
        self.kubectl("create", "namespace", name)

    def kubectl(self, *arguments: str | Path) -> str:
        return run("kubectl", *arguments, *self.options)

    def helm(self, verb: str, release: str = "cache", **values: object) -> str:
        self._values_path.write_text(json.dumps(values))  # JSON is valid YAML.
        chart = () if verb == "uninstall" else (CHART, "--values", self._values_path)
        return run("helm", verb, release, *chart, *self.options)

    def get(self, kind: str, name: str) -> Any:
        return json.loads(self.kubectl("get", kind, name, "--output=json"))

    def read_secret(self, name: str) -> dict[str, str]:
        data = self.get("secret", name)["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}


@pytest.fixture
def namespace(kubeconfig: Path, tmp_path: Path) -> Namespace:
    return Namespace(kubeconfig, tmp_path)


@pytest.mark.parametrize("name", VALUES)
def test_api_server_accepts_chart(namespace: Namespace, tmp_path: Path, name: str) -> None:
    values, rendered = VALUES[name], tmp_path / "rendered.yaml"
    rendered.write_text(namespace.helm("template", **values))
    namespace.kubectl("apply", "--server-side", "--warnings-as-errors", "-f", rendered)
    namespace.kubectl("delete", "-f", rendered)
    namespace.helm("install", **values)
    namespace.helm("upgrade", **values, quota="1GiB")
    namespace.helm("uninstall")


def test_secrets_survive_upgrade_and_reinstall(namespace: Namespace) -> None:
    namespace.helm("install")
    namespace.helm("install", "other")
    secret, tokens = map(namespace.read_secret, ("cache-cluster", "cache-gateway"))
    assert secret != namespace.read_secret("other-cluster")
    assert tokens != namespace.read_secret("other-gateway")
    namespace.helm("upgrade", quota="1GiB")
    assert namespace.read_secret("cache-gateway") == tokens
    namespace.helm("uninstall")
    namespace.helm("install")
    assert namespace.read_secret("cache-cluster") == secret


class Controller:
    """The parts of Kubernetes that create and delete pods, and publish their addresses in DNS."""

    def __init__(self, namespace: Namespace, network: Network, directory: Path) -> None:
        self.machines = network.machines
        self._namespace, self._network = namespace, network
        self._hosts = directory / "hosts"
        self._hosts.touch()
        self._host_numbers = count(100)
        self._labels: dict[Pod, dict[str, str]] = {}

    def create_pods(self, *machines: Machine, release: str = "cache") -> list[Pod]:
        """Start pods concurrently, each at a new address, and wait until they are ready."""
        template, pods = self._namespace.get("daemonset", release)["spec"]["template"], []
        for machine in machines:
            self._network.change_address(machine, f"10.77.0.{next(self._host_numbers)}")
            pods.append(Pod(template["spec"], machine, self._hosts, self._namespace.read_secret))
            self._labels[pods[-1]] = template["metadata"]["labels"]
        self._update_dns()
        for pod in pods:
            pod.start()
        for pod in pods:
            pod.wait_ready()
        return pods

    def delete_pods(self, *pods: Pod) -> None:
        for pod in pods:
            pod.terminate()
        for pod in pods:
            pod.wait_stopped()
            del self._labels[pod]
        self._update_dns()

    def _update_dns(self) -> None:
        services = json.loads(self._namespace.kubectl("get", "services", "--output=json"))["items"]
        self._hosts.write_text(
            "".join(
                f"{pod.machine.address} {service['metadata']['name']}\n"
                for service in services
                if service["spec"].get("publishNotReadyAddresses")
                for pod, labels in self._labels.items()
                if service["spec"]["selector"].items() <= labels.items()
            )
        )


@pytest.fixture
def controller(namespace: Namespace, tmp_path: Path) -> Iterator[Controller]:
    if reason := get_namespaces_unavailable_reason():
        pytest.skip(reason)
    with create_network(tmp_path, 6) as network:
        yield Controller(namespace, network, tmp_path)


def gossipcache(pod: Pod, *arguments: str | Path) -> Any:
    return json.loads(pod.exec("gossipcache", "--json", *arguments).stdout)


def wait_for_ring(pods: list[Pod], scheduler_count: int) -> None:
    def has_ring(pod: Pod) -> bool:
        return len(gossipcache(pod, "ring")["schedulers"]) == scheduler_count

    for pod in pods:
        gossipcache(pod, "members", "--expect", str(len(pods)), "--timeout", "50s")
        wait_until(partial(has_ring, pod), "the ring is complete")


def expect_files(pod: Pod, sources: list[Path]) -> None:
    """Check that a pod can read the files with a quorum, and that no epoch was lost."""
    for source in sources:
        copy = pod.machine.directory / source.name
        assert not gossipcache(pod, "export", source.name, copy, "--consistent")["warnings"]
        assert copy.read_bytes() == source.read_bytes()
        copy.unlink()
    status = gossipcache(pod, "status")["node"]
    assert (status["epoch"], status["degraded"]) == (1, False)


def request(client: Machine, url: str, token: str = "", *options: str | Path) -> int:
    """Send an HTTP request from a machine, and return the status."""
    header = ("--header", f"Authorization: Bearer {token}") if token else ()
    curl = ("curl", "--silent", "--noproxy", "*", "--output", "response", "-w", "%{http_code}")
    return int(client.run(*curl, *header, *options, url).stdout)


def get_gateway_url(pod: Pod) -> str:
    return f"http://{pod.machine.address}:{GATEWAY_PORT}"


def test_install_forms_one_cluster_with_gateway_and_console(
    namespace: Namespace, controller: Controller, tmp_path: Path
) -> None:
    namespace.helm("install")
    *machines, client = controller.machines
    pods = controller.create_pods(*machines)
    wait_for_ring(pods, 5)
    assert gossipcache(pods[0], "cluster", "settings", "show")["encryption"] == "on"
    for machine in machines:  # A scheduler logs this when its ring yields to another.
        assert "now in epoch" not in (machine.directory / "pod.log").read_text()
    tokens, source = namespace.read_secret("cache-gateway"), random_file(tmp_path / "model", 10**6)
    first, last = (get_gateway_url(pod) for pod in (pods[0], pods[-1]))
    assert request(client, f"{first}/cache/model", tokens["read-token"], "-T", source) == 403
    assert request(client, f"{first}/cache/model", tokens["write-token"], "-T", source) == 201
    for path in ("cache/model", "ui/api/overview"):
        assert request(client, f"{last}/{path}") == 401
        assert request(client, f"{last}/{path}", tokens["read-token"]) == 200
    expect_files(pods[-1], [source])


def test_rolling_update_keeps_identities_and_moves_no_replicated_file(
    namespace: Namespace, controller: Controller, tmp_path: Path
) -> None:
    namespace.helm("install")
    pods = controller.create_pods(*controller.machines[:3])
    wait_for_ring(pods, 3)
    sources = [random_file(tmp_path / f"file-{number}", 10**6) for number in range(3)]
    for pod, source in zip(pods, sources, strict=True):
        gossipcache(pod, "import", "-i", source.name, "--copies", "2", source)

    def describe_nodes() -> list[tuple[str, int]]:
        statuses = (gossipcache(pod, "status")["node"] for pod in pods)
        return [(status["id"], status["entries"]) for status in statuses]

    def are_files_announced() -> bool:
        holders = (gossipcache(pods[0], "stat", source.name)["holders"] for source in sources)
        return all(len(nodes) >= 2 for nodes in holders)

    before = describe_nodes()
    namespace.helm("upgrade", quota="1GiB")
    for number, pod in enumerate(pods):
        controller.delete_pods(pod)
        (pods[number],) = controller.create_pods(pod.machine)
        wait_for_ring(pods, 3)
        wait_until(are_files_announced, "the files are announced")  # For minReadySeconds.
    assert describe_nodes() == before
    assert gossipcache(pods[0], "status")["node"]["quota_bytes"] == 2**30
    expect_files(pods[0], sources)


def test_scale_down_keeps_last_copies_and_quorum(
    namespace: Namespace, controller: Controller, tmp_path: Path
) -> None:
    namespace.helm("install")
    old = controller.create_pods(*controller.machines[:2])
    wait_for_ring(old, 2)
    new = controller.create_pods(*controller.machines[2:4])
    wait_for_ring(old + new, 4)
    leaving, survivor = [*old, new[0]], new[1]
    sources = [random_file(tmp_path / f"file-{number}", 10**6) for number in range(3)]
    for pod, source in zip(leaving, sources, strict=True):
        gossipcache(pod, "import", "-i", source.name, source)
    controller.delete_pods(*leaving)
    wait_for_ring([survivor], 1)
    expect_files(survivor, sources)


def test_reinstall_keeps_files(
    namespace: Namespace, controller: Controller, tmp_path: Path
) -> None:
    namespace.helm("install")
    pods = controller.create_pods(*controller.machines[:3])
    wait_for_ring(pods, 3)
    source = random_file(tmp_path / "model", 10**6)
    gossipcache(pods[0], "import", "-i", source.name, source)
    namespace.helm("uninstall")
    controller.delete_pods(*pods)
    namespace.helm("install")
    pods = controller.create_pods(*controller.machines[:3])
    wait_for_ring(pods, 3)
    expect_files(pods[-1], [source])


def test_second_release_joins_as_peers_when_given_invite(
    namespace: Namespace, controller: Controller
) -> None:
    namespace.helm("install")
    (trusted,) = controller.create_pods(controller.machines[0])
    options = ("--write", "jobs/", "--ttl", "none", "--address", "cache:7101")
    code = gossipcache(trusted, "cluster", "invite", *options)["code"]
    namespace.kubectl("create", "secret", "generic", "invite", f"--from-literal=code={code}")
    namespace.helm("install", "workers", inviteSecret="invite")
    (worker,) = controller.create_pods(controller.machines[1], release="workers")
    wait_for_ring([trusted, worker], 1)
    assert not gossipcache(worker, "cluster", "settings", "show")["is_trusted"]


def test_node_applies_all_values(
    namespace: Namespace, controller: Controller, tmp_path: Path
) -> None:
    token, cert, key = "t" * 16, tmp_path / "cert.pem", tmp_path / "key.pem"
    subject = ("-subj", "/CN=gateway", "-keyout", key, "-out", cert)
    client = controller.machines[1]
    client.run("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", *subject)
    create_secret = partial(namespace.kubectl, "create", "secret")
    create_secret("tls", "tls", f"--cert={cert}", f"--key={key}")
    create_secret("docker-registry", "registry", "--docker-username=a", "--docker-password=b")
    for name, items in {
        "cluster": [f"secret={'s' * 32}"],
        "tokens": [f"tokens=read {token}", f"read-token={token}"],
        "aws": ["AWS_ACCESS_KEY_ID=id", "AWS_SECRET_ACCESS_KEY=key"],
    }.items():
        create_secret("generic", name, *(f"--from-literal={item}" for item in items))
    namespace.helm("install", **VALUES["all values"])
    (pod,) = controller.create_pods(controller.machines[0])
    running = read_running_node(Home(pod.get_host_path("/var/lib/gossipcache")))
    assert running is not None
    expected = {
        "gateway.hub_origin": "https://huggingface.co",
        "gateway.oci_origins": ["http://registry.example:5000", "https://docker.io"],
        "gateway.s3_origins": ["https://s3.eu-west-1.amazonaws.com/bucket"],
        "gateway.copies": 3,
        "insecure_plaintext": False,
        "zone": "oslo",
    }
    assert {name: running.settings[name] for name in expected} == expected
    assert "auths" in pod.exec("cat", running.settings["gateway.oci_auth_file"]).stdout
    assert pod.exec("printenv", "AWS_ACCESS_KEY_ID").stdout == "id\n"
    assert pod.exec("printenv", "TMPDIR").stdout == "/tmp\n"  # The only volume for scratch files.
    url = f"https://{pod.machine.address}:{GATEWAY_PORT}/v2/"
    assert request(client, url, token, "--insecure") == 200
    assert request(client, f"http://{pod.machine.address}:7812/metrics") == 200


def push_image(client: Machine, url: str) -> None:
    """Push an image without layers to the repository at `url`, with the tag `v1`."""
    config = json.dumps({"url": url})
    digest = f"sha256:{hashlib.sha256(config.encode()).hexdigest()}"
    assert request(client, f"{url}/blobs/uploads/?digest={digest}", "", "-d", config) == 201
    media_type = "application/vnd.oci.image.manifest.v1+json"
    descriptor = {"mediaType": media_type.replace("manifest", "config"), "digest": digest}
    manifest = {"schemaVersion": 2, "config": descriptor | {"size": len(config)}, "layers": []}
    options = ("-XPUT", "-H", f"Content-Type: {media_type}", "-d", json.dumps(manifest))
    assert request(client, f"{url}/manifests/v1", "", *options) == 201


@pytest.mark.skipif(shutil.which("containerd") is None, reason="needs containerd")
def test_containerd_uses_mirror_and_falls_back_to_registry(
    namespace: Namespace, controller: Controller
) -> None:
    machine, upstream = controller.machines[0], "127.0.0.1:5000"
    hosts = machine.directory / "etc/containerd/certs.d"
    (foreign := hosts / "ghcr.io/hosts.toml").parent.mkdir(parents=True)
    foreign.write_text("# The administrator's own.\n")
    origins = ["docker.io", "ghcr.io", f"http://{upstream}"]
    namespace.helm("install", gateway={"ociOrigins": origins}, containerd={"enabled": True})
    (pod,) = controller.create_pods(machine)
    wait_until((hosts / upstream / "hosts.toml").exists, "the mirror is configured")
    address = machine.directory / "containerd.sock"
    (machine.directory / "containerd.toml").write_text(f"""
        version = 2
        root = "{machine.directory}/containerd/root"
        state = "{machine.directory}/containerd/state"
        disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]
        grpc.address = "{address}"
    """)
    machine.start_process("containerd", "--config", "containerd.toml")
    wait_until(address.exists, "containerd listens")
    pull = ("ctr", "--address", address, "content", "fetch", "--hosts-dir", hosts)

    machine.gossipcache("node", "start", "--gateway", upstream)
    for name in ("mirrored", "direct"):
        push_image(machine, f"http://{upstream}/v2/{name}")
    machine.run(*pull, f"{upstream}/mirrored:v1")
    machine.gossipcache("node", "stop")
    machine.run(*pull, f"{upstream}/mirrored:v1")  # Only the mirror can resolve the tag now.
    machine.gossipcache("node", "start")
    pod.crash_node()
    machine.run(*pull, f"{upstream}/direct:v1")

    controller.delete_pods(pod)
    assert sorted(hosts.rglob("*")) == [foreign.parent, foreign]
    assert foreign.read_text() == "# The administrator's own.\n"
