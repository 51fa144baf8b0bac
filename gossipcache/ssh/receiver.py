"""The `remote` command, which `send` and `cluster add` run on each host."""

from __future__ import annotations

from contextlib import closing

from gossipcache.errors import GossipcacheError, Interrupted, normalize_error
from gossipcache.ssh import messages
from gossipcache.ssh.channel import SenderChannel
from gossipcache.ssh.output import Output
from gossipcache.ssh.partial import PartialDirectory, locate_partial_directory


def serve_sender() -> None:
    """Do what the sender asks on stdin, and report any error to it."""
    channel = SenderChannel()
    try:
        request = channel.receive(messages.Compare, messages.Inspect)
        if not isinstance(request, messages.Compare):
            from gossipcache.ssh.member import become_member

            become_member(channel)
            return
        with closing(Output(request)) as output:
            _update_output(channel, request, output)
    except (GossipcacheError, OSError) as exception:
        error, limit = normalize_error(exception), messages.MAX_TEXT_CHARS
        # A path that is not valid UTF-8 has no place in JSON.
        message = error.message.encode(errors="replace").decode()
        channel.send(messages.Failed(error.code, message[:limit], error.hint[:limit]))
    except KeyboardInterrupt:
        channel.send(messages.Failed("error", "stopped by a signal", Interrupted.default_hint))


def _update_output(channel: SenderChannel, request: messages.Compare, output: Output) -> None:
    channel.send(output.take_inventory())
    plan = channel.receive(messages.Prepare)
    partial_path = locate_partial_directory(output.directory, output.first_name)
    if not (plan.positions or output.list_extraneous() or partial_path.exists()):
        channel.send(messages.Done(deleted=0))
        return
    with closing(PartialDirectory(partial_path)) as partial, partial.open_lock() as lock:
        writer = partial.claim(lock, request.run_id, request.index)
        if writer is not None:
            channel.send(messages.Shared(writer))
            return
        if plan.positions:
            from gossipcache.ssh.download import download_selection

            download_selection(channel, request.host, plan, output, partial)
            return
        deleted_count = output.delete_extraneous()
        channel.send(messages.Done(deleted_count))
        channel.ended.wait()  # A host that shares the directory must find it locked.
        partial.remove()
