"""A host's side of `export --hosts`."""

import os
from functools import partial
from pathlib import Path, PurePath

import msgspec

from gossipcache.client.autostart import ensure_node_listening
from gossipcache.client.commands.export.command import export, resolve_output
from gossipcache.client.commands.export.destination import is_regular_destination
from gossipcache.client.transport.api import ControlClient
from gossipcache.client.transport.deadline import Deadline
from gossipcache.client.transport.warnings import warning_handler
from gossipcache.errors import (
    GossipcacheError,
    NotPermitted,
    UnsupportedVersion,
    UsageError,
)
from gossipcache.home.default_home import resolve_home
from gossipcache.home.identity import read_credentials
from gossipcache.home.login_shell import check_no_hidden_node
from gossipcache.home.system_node import has_system_node
from gossipcache.model.hints import format_command, mark_as_remote
from gossipcache.model.results import ExportResult, Progress
from gossipcache.requests import ExportRequest, PolicyRequest, StatusRequest
from gossipcache.ssh.channel import SenderChannel
from gossipcache.ssh.messages.common import Done
from gossipcache.ssh.messages.export import Export, Exported, Exporting
from gossipcache.system.build import compute_build_id
from gossipcache.system.filesystem import encode_path


class ExportJob(msgspec.Struct, frozen=True, kw_only=True):
    """What every host has to export."""

    request: ExportRequest
    """Its task names one version. Each host resolves the path, and applies its own umask."""
    target: bytes
    """The path as the user has written it. A `PurePath` drops `./` and a trailing slash."""
    may_start_node: bool
    cluster_id: str
    sender_node: str


def encode_job(job: ExportJob) -> bytes:
    return msgspec.msgpack.encode(job, enc_hook=os.fsencode)


def _decode_path(_type: type, path: bytes) -> PurePath:
    return PurePath(os.fsdecode(path))


def serve_export(channel: SenderChannel, message: Export) -> None:
    """Run the export, if this machine is a member of the sender's cluster."""
    job = msgspec.msgpack.decode(message.job, type=ExportJob, dec_hook=_decode_path)
    warning_handler.set(channel.warn)
    client = ControlClient(resolve_home(None)).with_deadline(Deadline(job.request.timeout_s))
    _check_member(client, job, message.host)
    try:
        result = _export(channel, client, job)
    except GossipcacheError as error:
        remote_hint = mark_as_remote(error.hint)
        if remote_hint != error.hint:  # The user would otherwise run it on the wrong machine.
            error.hint = f"on {message.host}: {remote_hint}"
        raise
    for warning in result.warnings:
        channel.warn(warning)
    channel.send(_describe_result(result, job.sender_node))


def _check_member(client: ControlClient, job: ExportJob, host: str) -> None:
    """Raise `NotPermitted` for a stranger, whose node we must not start."""
    credentials = read_credentials(client.home)
    cluster_id = None if credentials is None else credentials.cluster_id.hex()
    if client.is_node_listening():
        cluster_id = client.send(PolicyRequest()).cluster_id
    elif credentials is None and has_system_node(client.home):
        return  # The export says why that node is out of reach.
    if cluster_id == job.cluster_id:
        return
    check_no_hidden_node(client.home)
    hint = f"run {format_command('cluster add', host)}"
    if credentials is not None:
        hint = f'run "gossipcache cluster leave" on {host}, and then {hint}'
    raise NotPermitted("it is not a member of this cluster", hint)


def _export(channel: SenderChannel, client: ControlClient, job: ExportJob) -> ExportResult:
    ensure_node_listening(client, start=job.may_start_node, announce=channel.warn)
    if client.send(StatusRequest()).build != compute_build_id():
        raise UnsupportedVersion("its node runs another build")
    target = os.path.join(Path.home(), os.path.expanduser(os.fsdecode(job.target)))
    request = resolve_output(job.request, target)
    if not is_regular_destination(str(request.path)):
        raise make_stream_error(target)
    return export(client, request, partial(_report_progress, channel))


def make_stream_error(target: str) -> UsageError:
    return UsageError(
        f"cannot export to {target} on a host: it is a stream", "name a path, or omit `hosts`"
    )


def _report_progress(channel: SenderChannel, progress: Progress) -> None:
    channel.sleep(0)  # This ends the export if the sender is gone.
    if progress.waits_for:
        channel.warn(f"waiting for {progress.waits_for}")
    channel.send(Exporting(progress.done_bytes, progress.total_bytes))


def _describe_result(result: ExportResult, sender_node: str) -> Exported:
    done = Done(
        result.added,
        result.updated,
        result.deleted,
        changes=tuple((change.action, encode_path(change.path)) for change in result.changes),
        wire_bytes=result.wire_bytes,
        path=os.fsencode(result.path),
    )
    from_sender = [source for source in result.sources if source.node == sender_node]
    return Exported(
        done,
        size=result.size,
        network_bytes=result.network_bytes,
        sender_bytes=sum(source.size_bytes for source in from_sender),
        sender_wire_bytes=sum(source.size_bytes - source.saved_bytes for source in from_sender),
    )
