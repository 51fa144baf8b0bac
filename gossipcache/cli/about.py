"""The `help` and `version` commands."""

import click

from gossipcache.cli.options import GlobalOptions, format_examples, global_options
from gossipcache.model.version import __version__
from gossipcache.system.build import compute_build_id, format_build


@click.command("help", epilog=format_examples("help export"))
@click.argument("command", nargs=-1)
@click.pass_context
def help_command(ctx: click.Context, command: tuple[str, ...]) -> None:
    """Show help for a command."""
    root = ctx.find_root()
    root.command.main([*command, "--help"], prog_name=root.info_name, standalone_mode=False)


@click.command("version", epilog=format_examples("version"))
@global_options
def version_command(options: GlobalOptions) -> None:
    """Show the release and the build."""
    result = {"version": __version__, "build": compute_build_id()}
    options.print_result(result, [format_build()])
