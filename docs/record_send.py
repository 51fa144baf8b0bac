"""Record the terminal image that the README shows: `send` to two hosts, and then a third.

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
from bench.ssh_hosts import create_ssh_network, hide_installation, rename_machines

MIB = 2**20
HOST_NAMES = ("gpu2", "gpu3", "gpu4")
STEPS = (
    "gossipcache send model --hosts gpu2,gpu3 --to data",
    "gossipcache send model --hosts gpu2,gpu3,gpu4 --to data",
)
LINK_BYTES_PER_S = 100_000_000 // 8
TIMEOUT_S = 300.0


def create_model(directory: Path) -> None:
    directory.mkdir()
    (directory / "config.json").write_text("{}")
    (directory / "model.safetensors").write_bytes(os.urandom(128 * MIB))


def record_steps(console: Console, sender: Machine) -> None:
    path = f"{Path(sys.executable).parent}:{os.defpath}"
    for command in STEPS:
        script = f"PATH={path} PYTHONUNBUFFERED=1 {command} 2>&1"
        output = sender.run("sh", "-c", script, timeout_s=TIMEOUT_S).stdout
        console.print(f"[bold green]$[/] [bold]{command}", highlight=False)
        console.print(output, markup=False, highlight=False, end="")


def record_send(directory: Path) -> str:
    """Run `STEPS` on machines below `directory`, and return their transcript as an SVG."""
    console = Console(record=True, width=106, file=io.StringIO())
    with create_ssh_network(directory, len(HOST_NAMES)) as (network, sender, hosts):
        create_model(sender.directory / "model")
        rename_machines(network, ("gpu1", *HOST_NAMES))
        network.limit_bandwidth(network.machines[0], LINK_BYTES_PER_S)
        for host in hosts:
            hide_installation(network, host)
        record_steps(console, sender)
    svg = console.export_svg(title="Hosts that have only sshd, and a source with 100 Mbit/s")
    # Browsers do not load external fonts for an SVG that is embedded as an image.
    return re.sub(r"@font-face \{.*?\}", "", svg, flags=re.DOTALL)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.stdout.write(record_send(Path(temporary)))
