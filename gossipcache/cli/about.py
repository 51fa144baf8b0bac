"""Commands about the program itself: help, version."""

from __future__ import annotations

import click

from gossipcache.cli import Shared, example, pass_shared, shared_options
from gossipcache.model.version import __version__


@click.command("help", epilog=example("help export"))
@click.argument("command", nargs=-1)
@click.pass_context
def help_command(ctx: click.Context, command: tuple[str, ...]) -> None:
    """Show all commands, or what one COMMAND takes."""
    root = ctx.find_root()
    root.command.main([*command, "--help"], prog_name=root.info_name, standalone_mode=False)


@click.command("version", epilog=example("version"))
@shared_options
@pass_shared
def version_command(shared: Shared) -> None:
    """Show the version."""
    shared.show({"version": __version__}, lambda: [f"gossipcache, version {__version__}"])
