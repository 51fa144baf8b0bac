"""The `cluster add` command, which sets up members over SSH."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from gossipcache.cli.options import GlobalOptions, format_examples, global_options
from gossipcache.cli.send import list_hosts, ssh_options
from gossipcache.errors import GossipcacheError, Interrupted
from gossipcache.model.units import escape_control_chars

if TYPE_CHECKING:
    from gossipcache.ssh.enrollment import MemberStatus


@click.command(
    "add", epilog=format_examples("cluster add gpu2 gpu3", "cluster add --hostfile hosts --install")
)
@click.argument("hosts", metavar="HOST...", nargs=-1)
@ssh_options
@global_options
def add_command(
    options: GlobalOptions, /, hosts: tuple[str, ...], hostfile: str | None, **flags: Any
) -> None:
    """Add machines to the cluster over SSH.

    Each host becomes a trusted member whose node starts at boot. If this machine has no cluster,
    one is created first. SSH must work without a prompt. A host in another cluster is refused.

    With --install, members that run another build are upgraded, one at a time, and keep their
    files. The exit code is 7 if only some hosts fail.
    """
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    from gossipcache.ssh.enrollment import Enrollment, MemberStatus
    from gossipcache.ssh.failures import raise_failures
    from gossipcache.ssh.launcher import Launcher
    from gossipcache.system.signals import run_interruptibly

    statuses = [MemberStatus(host) for host in list_hosts(hosts, hostfile)]
    if not statuses:
        raise click.UsageError("missing argument HOST")
    _prepare_local_node(options)
    enrollment = Enrollment(options.connect(), Launcher(**flags))

    def render() -> Text:
        return Text("\n".join(map(escape_control_chars, _format_rows(statuses))))

    is_live = sys.stderr.isatty() and not (options.quiet or options.no_progress)
    console = Console(stderr=True, quiet=not is_live)
    try:
        with Live(get_renderable=render, console=console, transient=True):
            run_interruptibly(partial(enrollment.run, statuses))
    except KeyboardInterrupt:
        raise Interrupted("interrupted", "run the same command again to continue") from None
    options.print_result({"hosts": statuses}, lambda: _format_rows(statuses))
    for status in statuses:
        if status.warning:
            options.warn(f"{status.host}: {status.warning}")
    raise_failures("add", [(status.host, status.error) for status in statuses])


def _prepare_local_node(options: GlobalOptions) -> None:
    """Make sure that this machine is a running member of a cluster."""
    from gossipcache.home.system_node import has_system_node
    from gossipcache.ssh.member import is_outdated, run_command

    options.autostart = True
    if is_outdated(options.home) and options.home.is_member():
        options.warn("this machine's node runs another build", "run 'gossipcache node restart'")
    if options.home.is_member() or has_system_node(options.home):
        return
    # A separate process holds the enrollment lock only briefly. This machine may be a host too.
    run_here = partial(run_command, *(["--home", options.home_path] if options.home_path else []))
    recovery = run_here("cluster", "init")["recovery_file"]
    options.notify(f"created a cluster; move its recovery key, {recovery}, off this machine")
    try:
        options.notify(f"this machine starts at boot ({run_here('node', 'enable')['method']})")
    except GossipcacheError as error:
        options.warn(error.message, error.hint)


def _format_rows(statuses: Sequence[MemberStatus]) -> Iterator[str]:
    width = max(len(status.host) for status in statuses)
    for status in statuses:
        row = f"{status.host:<{width}}  {status.state}"
        if status.error:
            row += f"  {status.error.message}"
        elif status.boot_method:
            row += f"; starts at boot ({status.boot_method})"
        yield row
