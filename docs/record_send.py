"""Record the terminal image that the README shows: `send` to four hosts, of which one is full.

The hosts are network namespaces with a real sshd, so this needs root and OpenSSH:

    python -m docs.record_send > docs/images/send.svg
"""

from __future__ import annotations

import io
import os
import re
import sys
import tempfile
from pathlib import Path

from rich.console import Console

from bench.netns import Machine
from bench.ssh_hosts import USER_ID, create_ssh_network

MIB = 2**20
HOST_NAMES = ("gpu1", "gpu2", "gpu3", "gpu4")
SEND = f"gossipcache send model --hosts {','.join(HOST_NAMES)} --to /mnt"
STEPS = ((SEND, 7), ("ssh gpu4 rm /mnt/old.bin", 0), (SEND, 0))
"""Each command, and its expected exit code."""


def create_model(directory: Path) -> None:
    directory.mkdir()
    (directory / "config.json").write_text("{}")
    (directory / "model.safetensors").write_bytes(os.urandom(128 * MIB))


def prepare_hosts(sender: Machine, hosts: list[Machine]) -> None:
    """Give each host a name and a small disk, and fill the last one's. `hosts` run as root."""
    with (sender.directory / ".ssh/config").open("a") as config:
        for name, host in zip(HOST_NAMES, hosts, strict=True):
            config.write(f"Host {name}\nHostName {host.address}\n")
            host.run("mount", "-t", "tmpfs", "-o", f"size=200m,uid={USER_ID}", "none", "/mnt")
    hosts[-1].run("fallocate", "--length", "150MiB", "/mnt/old.bin")


def record_steps(console: Console, sender: Machine) -> None:
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    for command, exit_code in STEPS:
        script = f"PATH={path} PYTHONUNBUFFERED=1 {command} 2>&1"
        output = sender.run("sh", "-c", script, exit_code=exit_code).stdout
        console.print(f"[bold green]$[/] [bold]{command}", highlight=False)
        console.print(output, markup=False, highlight=False, end="")


def record_send(directory: Path) -> str:
    """Run `STEPS` on machines below `directory`, and return their transcript as an SVG."""
    console = Console(record=True, width=106, file=io.StringIO())
    with create_ssh_network(directory, len(HOST_NAMES)) as (network, sender, _):
        create_model(sender.directory / "model")
        prepare_hosts(sender, network.machines[1:])
        record_steps(console, sender)
    svg = console.export_svg(title="Four hosts, of which one is full")
    # Browsers do not load external fonts for an SVG that is embedded as an image.
    return re.sub(r"@font-face \{.*?\}", "", svg, flags=re.DOTALL)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.stdout.write(record_send(Path(temporary)))
