"""The hidden `remote` command, which other machines run here over SSH."""

from __future__ import annotations

import click

from gossipcache.cli.options import format_examples
from gossipcache.errors import UsageError


@click.command("remote", hidden=True, epilog=format_examples("remote 0123456789abcdef"))
@click.argument("build_id")
def remote_command(build_id: str) -> None:
    """Serve 'gossipcache send' or 'cluster add', which run this command on each host."""
    from gossipcache.ssh.receiver import serve_sender
    from gossipcache.system.build import compute_build_id

    if build_id != compute_build_id():
        raise UsageError("cannot serve the sender: it runs another build of gossipcache")
    serve_sender()
