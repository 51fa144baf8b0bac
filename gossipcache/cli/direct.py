"""gossipcache send and get: from one machine to another, without a cluster."""

from __future__ import annotations

import json
import os
import shlex
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from gossipcache.cli.options import (
    LIFETIME,
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
    read_token_argument,
)
from gossipcache.cli.output import print_stderr
from gossipcache.errors import UsageError
from gossipcache.model.units import format_size

if TYPE_CHECKING:
    from gossipcache.auth.invites import TransferCode

listen_option = click.option(
    "--listen",
    metavar="HOST:PORT",
    is_flag=False,
    flag_value="",
    help="Wait here and show a line for the sender, if only this machine can be reached.",
)
ttl_option = click.option(
    "--ttl", type=LIFETIME, default="1d", show_default=True, help="How long the code works."
)


@click.command("send", epilog=format_examples("send weights.bin", "send - < weights.bin"))
@click.argument("paths", metavar="PATH", nargs=-1, required=True)
@click.option(
    "--listen",
    metavar="HOST:PORT",
    help="Where the other machine reaches this one. Default: port 7111 of all addresses.",
)
@click.option("--to", "code", metavar="CODE", help="Send to a machine that runs `get --listen`.")
@click.option("--follow-links", is_flag=True, help="Send what links in a folder point to.")
@ttl_option
@global_options
@pass_options
def send_command(
    options: GlobalOptions,
    paths: tuple[str, ...],
    listen: str | None,
    code: str | None,
    follow_links: bool,
    ttl: float,
) -> None:
    """Send a file, a folder or stdin (-) to another machine. No node and no cluster is needed.

    Prints the line to run there, `gossipcache get CODE`, and waits until the other machine has
    everything. The code works once, for the first receiver that uses it. Press Ctrl-C to cancel.

    All that travels is encrypted, and only who has the code can get it. If the connection breaks,
    run the same line there again: it goes on where it stopped.
    """
    from gossipcache.direct.rendezvous import connect_and_run, listen_and_run
    from gossipcache.direct.sender import SendSource, run_sender, spool_stdin

    path, *more = paths
    if more:
        raise UsageError(
            f"{more[0]!r} is one word too many",
            f"run `gossipcache send {shlex.quote(path)}` here, and on the other machine the line"
            " that it shows; put several files into a folder",
        )
    with options.create_progress_bar("send") as bar:
        stdin = spool_stdin(bar) if path == "-" else None
        parcel = SendSource(path, follow_links=follow_links, stdin=stdin)
        if parcel.skipped:
            skipped = ", ".join(parcel.skipped[:3])
            options.warn(f"not sent, since they are no files: {skipped}")
        session = partial(run_sender, source=parcel, progress=bar)
        if code is not None:
            hint = "leave out --to, and run the line that this command then shows on the other one"
            taker = connect_and_run(
                _handover_code(code), session, options.notify, hint, home=str(options.home.path)
            )
        else:
            if stdin is not None:
                options.notify(
                    "the other machine writes a file named stdin; `-O -` there writes to a pipe"
                )
            taker = listen_and_run(
                listen, session, options.notify, partial(_show, options, "get {}"), ttl
            )
    size, name = parcel.size, "stdin" if path == "-" else path
    options.print_result(
        {"path": path if path == "-" else os.path.abspath(path), "size": size, "receiver": taker},
        lambda: [f"{taker} has all of {name}: {format_size(size)}"],
    )


@click.command("get", epilog=format_examples("get gs1-…", "get gs1-… -O - | tar x"))
@click.argument("code", required=False)
@click.option(
    "-O",
    "--output",
    metavar="PATH",
    help="- for stdout. Default: the sender's name, in this folder.",
)
@click.option("--overwrite", is_flag=True, help="Replace files of the same name; all others stay.")
@click.option(
    "--merge", is_flag=True, help="Write a directory's files into the existing directory PATH."
)
@click.option("--times", is_flag=True, help="Files keep their modification times.")
@listen_option
@ttl_option
@global_options
@pass_options
def get_command(
    options: GlobalOptions,
    code: str | None,
    output: str | None,
    overwrite: bool,
    merge: bool,
    times: bool,
    listen: str | None,
    ttl: float,
) -> None:
    """Get what another machine sends by `gossipcache send`.

    CODE is what the other machine shows, a file that holds it, or - for stdin. If PATH is a
    directory, the download is stored inside it. A directory is merged into an existing one only
    with --merge -O PATH. A pipe or device receives a file as a stream, which is left incomplete if
    the transfer fails.

    If this is interrupted, run it again to resume, even with a new code. Exit 3 if the code was
    used or has expired, 4 if the sender cannot be reached, 5 if it stops responding, 8 if the
    output exists, 10 if another receiver is using the code.
    """
    from gossipcache.client.exports import get_umask, is_stdout, open_output_stream
    from gossipcache.direct.receiver import StreamOutput, run_receiver, run_stream_receiver
    from gossipcache.direct.rendezvous import connect_and_run, listen_and_run
    from gossipcache.transfer.files.atomic_write import OutputOptions

    if (code is None) == (listen is None):
        raise UsageError(
            "one code is needed",
            "run `gossipcache send PATH` on the other machine, and here the line that it shows",
        )
    if merge and output is None:
        raise UsageError("cannot merge: no directory is named", "add -O PATH")
    output_options = OutputOptions(umask=get_umask(), overwrite=overwrite, times=times)
    stream = None if output is None else open_output_stream(output, overwrite=overwrite)
    with options.create_progress_bar("get") as bar:
        session = partial(
            run_receiver, output=output, options=output_options, progress=bar, merge=merge
        )
        if output is not None and stream is not None:
            pipe = StreamOutput(stream, output)
            session = partial(run_stream_receiver, output=pipe, progress=bar)
        if code is not None:
            hint = (
                "open its port in the firewall there, or run `gossipcache get --listen` here if the"
                " other machine can reach this one"
            )
            result = connect_and_run(
                _handover_code(code), session, options.notify, hint, home=str(options.home.path)
            )
        else:
            show = partial(_show, options, "send --to {} PATH")
            result = listen_and_run(listen, session, options.notify, show, ttl, max_sessions=1)
    for warning in result["warnings"]:
        options.warn(warning)
    if output is None or not is_stdout(output):
        options.print_result(result, lambda: [_line(result)])
    elif options.is_json:
        print_stderr(json.dumps(result))


def _handover_code(text: str) -> TransferCode:
    """Reads a code. Raises `UsageError` with a hint for codes of other commands."""
    from gossipcache.auth.invites import parse_transfer_code

    code = read_token_argument(text).strip()
    if code.startswith("gc1"):
        raise UsageError("this code is for a cluster", f"`gossipcache join {code}`")
    start = code.lower().find("gs1")  # The user may give the whole line.
    if start < 0 and code == text:
        raise UsageError(
            f"{text!r} is no code of `gossipcache send`",
            f"`gossipcache export {shlex.quote(text)} PATH` gets a task from the cache",
        )
    return parse_transfer_code(code[max(start, 0) :])


def _show(options: GlobalOptions, command: str, code: TransferCode) -> None:
    """Prints the line for the other machine."""
    line = f"gossipcache {command.format(code)}"
    options.notify("run this on the other machine; Ctrl-C here ends the code:")
    click.echo(json.dumps({"run": line, "code": str(code)}) if options.is_json else line)


def _line(result: dict[str, Any]) -> str:
    seconds, size = result["seconds"], result["size"]
    resumed = result["resumed_bytes"]
    kept = f", {format_size(resumed)} were here already" if resumed else ""
    return f"wrote {result['path']}: {format_size(size)} in {seconds:.2f} s{kept}"
