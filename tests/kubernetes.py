"""Validate `deploy/helm` against a real Kubernetes API server. Run with `make deploy`.

The cluster has no nodes, so no pod starts. The tests are skipped if a program is missing.
"""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.e2e.cluster import wait_until

CHART = Path(__file__).parents[1] / "deploy" / "helm" / "gossipcache"
PROGRAMS = ("etcd", "kube-apiserver", "kubectl", "helm")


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


VALUES = [
    {},
    {
        "zone": "oslo",
        "metrics": {"enabled": True},
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"operator": "Exists"}],
    },
]


def run(*command: str | Path) -> str:
    """Run a program and assert that it succeeds without warnings."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr + done.stdout
    return done.stdout


@pytest.mark.parametrize("values", VALUES, ids=["defaults", "all values"])
def test_api_server_accepts_chart(
    kubeconfig: Path, tmp_path: Path, values: dict[str, object]
) -> None:
    given, made = tmp_path / "values.yaml", tmp_path / "made.yaml"
    given.write_text(json.dumps(values))  # JSON is valid YAML.
    made.write_text(run("helm", "template", "cache", CHART, "--values", given))
    here = f"--kubeconfig={kubeconfig}"
    run("kubectl", "apply", "--server-side", "--warnings-as-errors", "-f", made, here)
    run("kubectl", "delete", "-f", made, here)
    run("helm", "install", "cache", CHART, "--values", given, here)
    run("helm", "upgrade", "cache", CHART, "--values", given, "--set", "quota=1GiB", here)
    run("helm", "uninstall", "cache", here)
