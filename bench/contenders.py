"""The tools under comparison: gossipcache, nginx with curl, scp, rsync and libtorrent.

Each is set up once and then run many times. A run lasts from the start of the first command until
the last receiver has the file. Outputs are removed outside the timed section.
"""

import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bench.measure import (
    MIB,
    Contender,
    Process,
    Sample,
    time_concurrent_commands,
)
from bench.netns import Machine
from bench.nodes import run_cluster, time_commands

HTTP_PORT, HTTPS_PORT, SSH_PORT, NODE_PORT, TORRENT_PORT = 8080, 8443, 2222, 7101, 6881
LIBTORRENT_REQUIREMENT = "libtorrent==2.1.1"
LIBTORRENT_PYTHON = "python3.13"
"""libtorrent has no wheels for a later Python."""
_ROOT = Path(__file__).resolve().parent.parent

_NGINX_CONFIG = """
daemon off; master_process off; pid {directory}/nginx.pid; error_log {directory}/error.log;
events {{}}
http {{
  access_log off; sendfile on; tcp_nopush on;
  client_body_temp_path {directory}/t1; proxy_temp_path {directory}/t2;
  fastcgi_temp_path {directory}/t3; uwsgi_temp_path {directory}/t4;
  scgi_temp_path {directory}/t5;
  ssl_protocols TLSv1.3;
  ssl_certificate {directory}/cert.pem; ssl_certificate_key {directory}/key.pem;
  server {{ listen {http}; listen {https} ssl; root {root}; }}
}}
"""
_SSHD_CONFIG = """
ListenAddress {ip}:{port}
HostKey {directory}/host
AuthorizedKeysFile {directory}/user.pub
PidFile none
StrictModes no
UsePAM no
LogLevel ERROR
# Skip the start-up files of root's shell, whose time would count against rsync.
SetEnv HOME={directory}
Subsystem sftp internal-sftp
"""


@contextmanager
def start_gossipcache(
    file: Path, directory: Path, machines: Sequence[Machine], *, encrypted: bool = True
) -> Iterator[Callable[..., Sample]]:
    """Start a cluster and yield a function that times `export` on all receivers.

    The function passes its arguments to `export` and verifies each output.
    """
    port = NODE_PORT + (not encrypted)
    with run_cluster(machines, directory, port, encrypted=encrypted) as nodes:
        sender, *receivers = nodes
        sender.run_command("import", "-i", "bench", str(file))
        outputs = [directory / f"{receiver.home.name}-output" for receiver in receivers]

        def run(*options: str) -> Sample:
            exports = [
                receiver.build_command("export", "-i", "bench", "-O", str(output), "-q", *options)
                for receiver, output in zip(receivers, outputs, strict=True)
            ]
            warm_page_cache(sender.home)
            sample = time_commands(nodes, exports)
            for receiver, output in zip(receivers, outputs, strict=True):
                receiver.wait_for_downloads()
                subprocess.run(["cmp", str(file), str(output)], check=True)
                output.unlink()
                receiver.run_command("delete", "-i", "bench", "--local")
            return sample

        yield run


def warm_page_cache(directory: Path) -> None:
    """Read all files below `directory`, because the other tools also serve from memory."""
    for path in directory.rglob("*"):
        if path.is_file():
            with path.open("rb") as opened:
                while opened.read(MIB):
                    pass


@contextmanager
def start_nginx(
    file: Path, directory: Path, sender: Machine, receiver: Machine
) -> Iterator[Mapping[str, Contender]]:
    """Serve `file` from one nginx process and yield curl contenders for HTTP and TLS 1.3."""
    directory.mkdir()
    key = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    key += ["-nodes", "-subj", f"/CN={sender.address}", "-days", "30"]
    key += ["-keyout", str(directory / "key.pem"), "-out", str(directory / "cert.pem")]
    subprocess.run(key, check=True, capture_output=True)
    config = directory / "nginx.conf"
    config.write_text(
        _NGINX_CONFIG.format(
            directory=directory,
            http=f"{sender.address}:{HTTP_PORT}",
            https=f"{sender.address}:{HTTPS_PORT}",
            root=file.parent,
        )
    )
    output = directory / "copy"
    curl = [*receiver.enter, "curl", "--silent", "--fail", "--insecure", "--retry", "10"]
    curl += ["--retry-connrefused", "--output", str(output)]
    urls = {
        "https + curl": f"https://{sender.address}:{HTTPS_PORT}/{file.name}",
        "http + curl": f"http://{sender.address}:{HTTP_PORT}/{file.name}",
    }
    with ExitStack() as stack:
        command = [
            "nginx",
            "-p",
            str(directory),
            "-c",
            str(config),
            "-e",
            str(directory / "error.log"),
        ]
        server = _start_process(stack, [*sender.enter, *command])
        yield {
            name: partial(_time_download, server, output, [*curl, url])
            for name, url in urls.items()
        }


@dataclass(frozen=True)
class SshServer:
    """A running sshd, and how to connect to it with the default ciphers."""

    process: Process
    destination: str
    options: Sequence[str]

    @property
    def remote_shell(self) -> str:
        """The value for rsync's `-e` option."""
        return " ".join(["ssh", *self.options])


@contextmanager
def run_sshd(directory: Path, machine: Machine) -> Iterator[SshServer]:
    """Run sshd on `machine`, creating `directory` for its keys."""
    directory.mkdir()
    for name in ("host", "user"):
        keygen = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / name)]
        subprocess.run(keygen, check=True)
    config = directory / "sshd.conf"
    config.write_text(_SSHD_CONFIG.format(ip=machine.address, port=SSH_PORT, directory=directory))
    Path("/run/sshd").mkdir(exist_ok=True)  # sshd's privilege separation directory
    options = ["-i", str(directory / "user"), "-o", "StrictHostKeyChecking=no"]
    options += ["-o", "UserKnownHostsFile=/dev/null", "-o", "LogLevel=ERROR"]
    options += ["-o", f"Port={SSH_PORT}"]
    with ExitStack() as stack:
        sshd = shutil.which("sshd") or "/usr/sbin/sshd"
        server = _start_process(stack, [*machine.enter, sshd, "-D", "-e", "-f", str(config)])
        yield SshServer(server, f"root@{machine.address}", options)


@contextmanager
def start_sshd(
    file: Path, directory: Path, sender: Machine, receiver: Machine
) -> Iterator[Mapping[str, Contender]]:
    """Start sshd and yield scp and rsync contenders."""
    with run_sshd(directory, sender) as ssh:
        source, output = f"{ssh.destination}:{file}", directory / "copy"
        commands = {
            "scp": ["scp", "-q", *ssh.options, source, str(output)],
            "rsync": ["rsync", "--whole-file", "-e", ssh.remote_shell, source, str(output)],
        }
        yield {
            name: partial(_time_download, ssh.process, output, [*receiver.enter, *command])
            for name, command in commands.items()
        }


def build_ssh_chain(hops: Sequence[tuple[Sequence[str], str]]) -> str:
    """Build a shell command that streams its stdin through a chain of machines.

    Each hop is an `ssh` command and a script, which reads the stream while it is passed on.
    """
    forward = ""
    for ssh, script in reversed(hops):
        if forward:
            script = f"{{ tee /dev/fd/3 | {{ {script}; }}; }} 3>&1 | {forward}"
        forward = shlex.join([*ssh, script])
    return forward


@contextmanager
def start_libtorrent(
    file: Path, directory: Path, machines: Sequence[Machine]
) -> Iterator[Contender]:
    """Start one seeder and a leecher on each other machine, and yield the contender.

    Each leecher connects to the seeder and to the leechers started before it.
    """
    directory.mkdir()
    script = [_ensure_libtorrent_venv(), "-W", "ignore", str(_ROOT / "bench/rivals/torrent.py")]
    addresses = [f"{machine.address}:{TORRENT_PORT}" for machine in machines]
    with ExitStack() as stack:
        seeder = _start_process(
            stack, [*machines[0].enter, *script, "seed", str(file), addresses[0]]
        )
        torrent = seeder.read_line().split()[1]
        leechers = []
        for machine, address in zip(machines[1:], addresses[1:], strict=True):
            download_dir = directory / machine.name
            download_dir.mkdir()
            command = [*machine.enter, *script, "leech", str(download_dir), address]
            leechers.append(_start_process(stack, command))
            leechers[-1].read_line()

        def run() -> Sample:
            processes = [seeder, *leechers]
            for process in processes:
                process.reset_peak_memory()
            cpu_before_s, started = (
                sum(peer.cpu_time_s() for peer in processes),
                time.perf_counter(),
            )
            for number, leecher in enumerate(leechers, start=1):
                leecher.write_line(f"{','.join(addresses[:number])} {torrent}")
            for leecher in leechers:
                leecher.read_line()
            sample = Sample(
                time.perf_counter() - started,
                sum(peer.cpu_time_s() for peer in processes) - cpu_before_s,
                seeder.peak_memory_mib(),
                max(peer.peak_memory_mib() for peer in leechers),
            )
            for leecher in leechers:
                leecher.write_line("clear")
                leecher.read_line()
            return sample

        yield run


def time_disk_write(path: Path, size_bytes: int) -> Sample:
    """Time a sequential write followed by fsync, as a baseline for disk throughput."""
    block = memoryview(os.urandom(4 * MIB))
    started, cpu_before_s = time.perf_counter(), time.process_time()
    with path.open("wb", buffering=0) as file:
        for start in range(0, size_bytes, len(block)):
            file.write(block[: size_bytes - start])
        os.fsync(file.fileno())
    sample = Sample(time.perf_counter() - started, time.process_time() - cpu_before_s)
    path.unlink()
    return sample


def _time_download(server: Process, output: Path, command: list[str]) -> Sample:
    """Time one download command and remove its output."""
    server.reset_peak_memory()
    cpu_before_s = server.cpu_time_s()
    result = time_concurrent_commands([command])
    output.unlink()
    _wait_until_children_reaped(server)
    cpu_s = result.cpu_s + server.cpu_time_s() - cpu_before_s
    return replace(result, cpu_s=cpu_s, sender_peak_mib=server.peak_memory_mib())


def _wait_until_children_reaped(server: Process) -> None:
    """Wait until the server has reaped its children, so that their CPU time is counted."""
    children = Path(f"/proc/{server.pid}/task/{server.pid}/children")
    deadline = time.monotonic() + 2.0
    while children.read_text().strip() and time.monotonic() < deadline:
        time.sleep(0.01)


def _start_process(stack: ExitStack, command: list[str]) -> Process:
    process = Process(command)
    stack.callback(process.stop)
    return process


def _ensure_libtorrent_venv() -> str:
    """Return the interpreter of a virtual environment with libtorrent, creating it if needed."""
    home = _ROOT / ".venv-bench"
    python, marker = home / "bin" / "python", home / ".installed"
    if not marker.exists() or marker.read_text() != LIBTORRENT_REQUIREMENT:
        subprocess.run([LIBTORRENT_PYTHON, "-m", "venv", "--clear", home], check=True)
        subprocess.run(
            [python, "-m", "pip", "install", "--quiet", LIBTORRENT_REQUIREMENT], check=True
        )
        marker.write_text(LIBTORRENT_REQUIREMENT)
    return str(python)
