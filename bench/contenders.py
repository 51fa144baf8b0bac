"""Who copies a file from the first machine to all others: gossipcache, web server, ssh, BitTorrent.

Each contender sets itself up once and is then run many times. A run starts when the first command
does and ends when the last taker has the file. Every output is removed after the clock has stopped.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import time
import venv
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.measure import MIB, Contender, Process, Sample, run_together
from bench.netns import Machine
from bench.nodes import nodes_on, run_beside

HTTP_PORT, HTTPS_PORT, SSH_PORT, NODE_PORT, TORRENT_PORT = 8080, 8443, 2222, 7101, 6881
LIBTORRENT = "libtorrent==2.1.1"
_ROOT = Path(__file__).resolve().parent.parent

_NGINX = """
daemon off; master_process off; pid {folder}/nginx.pid; error_log {folder}/error.log;
events {{}}
http {{
  access_log off; sendfile on; tcp_nopush on;
  client_body_temp_path {folder}/t1; proxy_temp_path {folder}/t2; fastcgi_temp_path {folder}/t3;
  uwsgi_temp_path {folder}/t4; scgi_temp_path {folder}/t5;
  ssl_protocols TLSv1.3; ssl_certificate {folder}/cert.pem; ssl_certificate_key {folder}/key.pem;
  server {{ listen {http}; listen {https} ssl; root {root}; }}
}}
"""
_SSHD = """
ListenAddress {ip}:{port}
HostKey {folder}/host
AuthorizedKeysFile {folder}/user.pub
PidFile none
StrictModes no
UsePAM no
LogLevel ERROR
Subsystem sftp internal-sftp
"""


@contextmanager
def gossipcache(
    file: Path, folder: Path, machines: Sequence[Machine], *, encrypted: bool = True
) -> Iterator[Callable[..., Sample]]:
    """A cluster with a secret. A run is one whole `gossipcache export` command on each taker, with
    the options that the run is given. Every output is compared with the file."""
    port = NODE_PORT + (not encrypted)
    with nodes_on(machines, folder, port, encrypted=encrypted) as nodes:
        giver, *takers = nodes
        giver.call("import", "-i", "bench", str(file))
        outputs = [folder / f"{taker.home.name}-output" for taker in takers]

        def run(*options: str) -> Sample:
            exports = [
                taker.command("export", "-i", "bench", "-O", str(output), "--quiet", *options)
                for taker, output in zip(takers, outputs, strict=True)
            ]
            _read_all(giver.home)
            sample = run_beside(nodes, exports)
            for taker, output in zip(takers, outputs, strict=True):
                subprocess.run(["cmp", str(file), str(output)], check=True)
                output.unlink()
                taker.call("delete", "-i", "bench", "--local")
            return sample

        yield run


def _read_all(folder: Path) -> None:
    """Brings the content of all files into memory. The source of the other contenders is there
    already, since each output is compared with it."""
    for path in folder.rglob("*"):
        if path.is_file():
            with path.open("rb") as opened:
                while opened.read(MIB):
                    pass


@contextmanager
def web(
    file: Path, folder: Path, giver: Machine, taker: Machine
) -> Iterator[Mapping[str, Contender]]:
    """nginx with sendfile, and with TLS 1.3, in one process. curl verifies no content."""
    folder.mkdir()
    key = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    key += ["-nodes", "-subj", f"/CN={giver.address}", "-days", "30"]
    key += ["-keyout", str(folder / "key.pem"), "-out", str(folder / "cert.pem")]
    subprocess.run(key, check=True, capture_output=True)
    config = folder / "nginx.conf"
    config.write_text(
        _NGINX.format(
            folder=folder,
            http=f"{giver.address}:{HTTP_PORT}",
            https=f"{giver.address}:{HTTPS_PORT}",
            root=file.parent,
        )
    )
    output = folder / "copy"
    curl = [*taker.enter, "curl", "--silent", "--fail", "--insecure", "--retry", "10"]
    curl += ["--retry-connrefused", "--output", str(output)]
    urls = {
        "https + curl": f"https://{giver.address}:{HTTPS_PORT}/{file.name}",
        "http + curl": f"http://{giver.address}:{HTTP_PORT}/{file.name}",
    }
    with ExitStack() as stack:
        command = ["nginx", "-p", str(folder), "-c", str(config), "-e", str(folder / "error.log")]
        server = _started(stack, [*giver.enter, *command])
        yield {name: partial(_fetch, server, output, [*curl, url]) for name, url in urls.items()}


@contextmanager
def ssh(
    file: Path, folder: Path, giver: Machine, taker: Machine
) -> Iterator[Mapping[str, Contender]]:
    """scp, and rsync over ssh, with the ciphers that ssh chooses by itself."""
    folder.mkdir()
    for name in ("host", "user"):
        make = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(folder / name)]
        subprocess.run(make, check=True)
    config = folder / "sshd.conf"
    config.write_text(_SSHD.format(ip=giver.address, port=SSH_PORT, folder=folder))
    Path("/run/sshd").mkdir(exist_ok=True)  # sshd insists on this folder
    output = folder / "copy"
    options = ["-i", str(folder / "user"), "-o", "StrictHostKeyChecking=no"]
    options += ["-o", "UserKnownHostsFile=/dev/null", "-o", "LogLevel=ERROR"]
    source = f"root@{giver.address}:{file}"
    remote_shell = " ".join(["ssh", "-p", str(SSH_PORT), *options])
    commands = {
        "scp": ["scp", "-q", "-P", str(SSH_PORT), *options, source, str(output)],
        "rsync": ["rsync", "--whole-file", "-e", remote_shell, source, str(output)],
    }
    with ExitStack() as stack:
        sshd = shutil.which("sshd") or "/usr/sbin/sshd"
        server = _started(stack, [*giver.enter, sshd, "-D", "-e", "-f", str(config)])
        yield {
            name: partial(_fetch, server, output, [*taker.enter, *command])
            for name, command in commands.items()
        }


@contextmanager
def libtorrent(file: Path, folder: Path, machines: Sequence[Machine]) -> Iterator[Contender]:
    """One seeder, and a leecher on each other machine. Each leecher knows the seeder and the
    leechers before it. libtorrent verifies every piece and does not wait for the disk."""
    folder.mkdir()
    script = [_python_with_libtorrent(), "-W", "ignore", str(_ROOT / "bench/rivals/torrent.py")]
    addresses = [f"{machine.address}:{TORRENT_PORT}" for machine in machines]
    with ExitStack() as stack:
        seeder = _started(stack, [*machines[0].enter, *script, "seed", str(file), addresses[0]])
        torrent = seeder.read_line().split()[1]
        leechers = []
        for machine, address in zip(machines[1:], addresses[1:], strict=True):
            place = folder / machine.name
            place.mkdir()
            command = [*machine.enter, *script, "leech", str(place), address]
            leechers.append(_started(stack, command))
            leechers[-1].read_line()

        def run() -> Sample:
            everybody = [seeder, *leechers]
            for process in everybody:
                process.reset_peak()
            cpu_before_s, started = sum(each.cpu_s() for each in everybody), time.perf_counter()
            for number, leecher in enumerate(leechers, start=1):
                leecher.write_line(f"{','.join(addresses[:number])} {torrent}")
            for leecher in leechers:
                leecher.read_line()
            sample = Sample(
                time.perf_counter() - started,
                sum(each.cpu_s() for each in everybody) - cpu_before_s,
                seeder.peak_mib(),
                max(each.peak_mib() for each in leechers),
            )
            for leecher in leechers:
                leecher.write_line("clear")
                leecher.read_line()
            return sample

        yield run


def disk(path: Path, size_bytes: int) -> Sample:
    """Writes a file of this size and syncs it: the disk's own rate."""
    block = memoryview(bytearray(4 * MIB))
    started, cpu_before_s = time.perf_counter(), time.process_time()
    with path.open("wb", buffering=0) as file:
        for start in range(0, size_bytes, len(block)):
            file.write(block[: size_bytes - start])
        os.fsync(file.fileno())
    sample = Sample(time.perf_counter() - started, time.process_time() - cpu_before_s)
    path.unlink()
    return sample


def _fetch(server: Process, output: Path, command: list[str]) -> Sample:
    """One run of a command that leaves `output` in place."""
    server.reset_peak()
    cpu_before_s = server.cpu_s()
    done = run_together([command])
    output.unlink()
    _await_children(server)
    cpu_s = done.cpu_s + server.cpu_s() - cpu_before_s
    return replace(done, cpu_s=cpu_s, up_mib=server.peak_mib())


def _await_children(server: Process) -> None:
    """Waits until the processes that sshd made for a connection have ended, so that they count."""
    children = Path(f"/proc/{server.pid}/task/{server.pid}/children")
    deadline = time.monotonic() + 2.0
    while children.read_text().strip() and time.monotonic() < deadline:
        time.sleep(0.01)


def _started(stack: ExitStack, command: list[str]) -> Process:
    process = Process(command)
    stack.callback(process.stop)
    return process


def _python_with_libtorrent() -> str:
    """The interpreter of a virtual environment of its own, which is made on first use."""
    home = _ROOT / ".venv-bench"
    python, marker = home / "bin" / "python", home / ".installed"
    if not marker.exists() or marker.read_text() != LIBTORRENT:
        venv.create(home, with_pip=True, clear=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", LIBTORRENT], check=True)
        marker.write_text(LIBTORRENT)
    return str(python)
