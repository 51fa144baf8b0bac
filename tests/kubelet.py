"""Run the pod of a DaemonSet as plain processes on an emulated machine.

The commands, environment, secrets, mounts and probes come from the API server, and the entry point
from the Containerfile. The image is this Python environment, and a pod has its machine's address.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.netns import Machine
from tests.e2e.cluster import wait_until

CONTAINERFILE = (Path(__file__).parents[1] / "deploy/container/Containerfile").read_text()
IMAGE_ENTRYPOINT = json.loads(re.findall(r"^ENTRYPOINT (.+)", CONTAINERFILE, re.MULTILINE)[0])
IMAGE_ENVIRONMENT = {
    "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    **dict(re.findall(r"^ENV (\w+)=(.+)", CONTAINERFILE, re.MULTILINE)),
}
MOUNT_ROOTS = ("/run", "/var/lib")
"""The directories that a container gets empty, so that its mount points do not touch the host."""

SecretReader = Callable[[str], Mapping[str, str]]


class Pod:
    """The running containers of a pod. `hosts` is a file that stands in for the cluster's DNS."""

    def __init__(
        self, spec: dict[str, Any], machine: Machine, hosts: Path, read_secret: SecretReader
    ) -> None:
        self.machine = machine
        self._spec, self._hosts, self._read_secret = spec, hosts, read_secret
        self._volumes = {item["name"]: self._create_volume(item) for item in spec["volumes"]}
        self._log_path = machine.directory / "pod.log"
        self._processes: list[subprocess.Popen[str]] = []

    def start(self) -> None:
        self._processes = [self._start_container(item) for item in self._spec["containers"]]

    def get_host_path(self, path: str) -> Path:
        return self.machine.directory / path.lstrip("/")

    def wait_ready(self) -> None:
        """Wait for the startup and readiness probes, and check the liveness probe."""
        container = self._spec["containers"][0]
        name = container["startupProbe"]["tcpSocket"]["port"]
        (port,) = (item["containerPort"] for item in container["ports"] if item["name"] == name)

        def is_listening() -> bool:
            assert all(item.poll() is None for item in self._processes), self._log_path.read_text()
            probe = f": < /dev/tcp/{self.machine.address}/{port}"
            return self.machine.run("bash", "-c", probe, exit_code=None).returncode == 0

        def is_ready() -> bool:
            probe = container["readinessProbe"]["exec"]["command"]
            return self.exec(*probe, exit_code=None).returncode == 0

        wait_until(is_listening, "the startup probe succeeds")
        wait_until(is_ready, "the readiness probe succeeds")
        self.exec(*container["livenessProbe"]["exec"]["command"])

    def exec(
        self, *command: str | Path, exit_code: int | None = 0
    ) -> subprocess.CompletedProcess[str]:
        """Run a command in the first container, as `kubectl exec` does."""
        enter = ("nsenter", f"--target={self._processes[0].pid}", "--mount", "--uts")
        environment = self._build_environment(self._spec["containers"][0])
        return self.machine.run(
            *enter, *_format_env_command(environment), *command, exit_code=exit_code
        )

    def terminate(self) -> None:
        for process in self._processes:
            process.terminate()

    def wait_stopped(self) -> None:
        """Check that every container exits cleanly within the grace period."""
        for process in self._processes:
            code = process.wait(self._spec["terminationGracePeriodSeconds"])
            assert code == 0, self._log_path.read_text()
            with suppress(ProcessLookupError):  # A container's processes end with the first.
                os.killpg(process.pid, signal.SIGKILL)

    def crash_node(self) -> None:
        self._processes[0].kill()
        self._processes.pop(0).wait()

    def _create_volume(self, volume: dict[str, Any]) -> Path | None:
        if "emptyDir" in volume:
            return None  # It would hide the test's files in /tmp.
        if "hostPath" in volume:
            path = self.get_host_path(volume["hostPath"]["path"])
            path.mkdir(parents=True, exist_ok=True)
            return path
        path = self.get_host_path(f"secrets/{volume['name']}")
        path.mkdir(parents=True, exist_ok=True)
        for key, text in self._read_secret(volume["secret"]["secretName"]).items():
            (path / key).write_text(text)
            (path / key).chmod(volume["secret"]["defaultMode"])
        return path

    def _build_environment(self, container: dict[str, Any]) -> dict[str, str]:
        address, environment = self.machine.address, dict(IMAGE_ENVIRONMENT)
        fields = {"spec.nodeName": self.machine.name}
        fields |= {"status.podIP": address, "status.hostIP": address}
        for item in container.get("envFrom", ()):
            environment |= self._read_secret(item["secretRef"]["name"])
        for item in container["env"]:
            match item:
                case {"value": text}:
                    value = _expand_variables(text, environment)
                case {"valueFrom": {"fieldRef": {"fieldPath": field}}}:
                    value = fields[field]
                case {"valueFrom": {"secretKeyRef": {"name": name, "key": key}}}:
                    value = self._read_secret(name)[key]
                case _:
                    raise NotImplementedError(item)
            environment[item["name"]] = value
        return environment

    def _start_container(self, container: dict[str, Any]) -> subprocess.Popen[str]:
        resolver = self.get_host_path("host.conf")
        resolver.write_text("multi on\n")
        setup: list[list[str]] = [
            ["hostname", f"pod-{self.machine.address.replace('.', '-')}"],
            ["mount", "--bind", str(self._hosts), "/etc/hosts"],
            ["mount", "--bind", str(resolver), "/etc/host.conf"],
            *(["mount", "-t", "tmpfs", "tmpfs", root] for root in MOUNT_ROOTS),
        ]
        for mount in container["volumeMounts"]:
            if (source := self._volumes[mount["name"]]) is not None:
                target, mode = mount["mountPath"], "ro" if mount.get("readOnly") else "rw"
                assert any(Path(target).is_relative_to(root) for root in MOUNT_ROOTS)
                setup += [["mkdir", "-p", target], ["mount", "-Bo", mode, str(source), target]]
        environment = self._build_environment(container)
        words = [*container.get("command", IMAGE_ENTRYPOINT), *container["args"]]
        assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        command = [
            *("exec", "setsid", "setpriv", "--bounding-set=-all", "--no-new-privs"),
            *_format_env_command(environment),
            *(_expand_variables(word, environment) for word in words),
        ]
        lines = map(shlex.join, [*setup, ["cd", container.get("workingDir", "/")], command])
        script = "\n".join((f"exec >> {shlex.quote(str(self._log_path))} 2>&1", *lines))
        return self.machine.start_process("unshare", "--mount", "--uts", "sh", "-ec", script)


def _format_env_command(environment: Mapping[str, str]) -> list[str]:
    return ["env", "-i", *(f"{name}={value}" for name, value in environment.items())]


def _expand_variables(text: str, environment: Mapping[str, str]) -> str:
    """Expand `$(NAME)` and `$$` as the kubelet does."""
    return re.sub(
        r"\$\$|\$\((\w+)\)",
        lambda found: environment.get(found[1], found[0]) if found[1] else "$",
        text,
    )
