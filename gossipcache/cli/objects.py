"""The four verbs: import, stat, export, delete."""

from __future__ import annotations

import fcntl
import json
import os
import select
import shlex
import stat
import sys
import termios
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from typing import Any

import click

from gossipcache.cli.options import (
    DURATION,
    LIFETIME,
    GlobalOptions,
    check_digest,
    format_examples,
    global_options,
    no_start_option,
    pass_options,
    tag_option,
    task_argument,
)
from gossipcache.cli.output import (
    ProgressBar,
    escape_control_chars,
    format_address,
    format_task_name,
    print_error,
    print_stderr,
)
from gossipcache.client.api import ControlClient, request_fields, task_path, task_query_fields
from gossipcache.client.exports import export, get_umask, is_stdout
from gossipcache.client.http import PipeChunk
from gossipcache.client.sources import ImportSource, check_stdin_position
from gossipcache.errors import (
    GossipcacheError,
    Interrupted,
    PartialFailure,
    TaskNotFound,
    UsageError,
    from_code,
)
from gossipcache.home.directory import absolute_path
from gossipcache.model.ids import encode_task_name
from gossipcache.model.units import format_count, format_size, format_utc
from gossipcache.requests import MAX_BATCHED_FILE_BYTES, ExportRequest, ImportRequest, TaskQuery

STDIN_BYTES = 1024 * 1024
PAUSE_MS = 500
MAX_BATCH = 1000
MAX_TOLD = 3
"""Paths that one warning names."""


@click.command("import", epilog=format_examples("import -i model -t v2 weights.bin"))
@click.option("-i", "--cid", help="Content id; default: made from the content.")
@tag_option
@click.option("-I", "--input", "source", metavar="PATH", help="File, folder, or - for stdin.")
@click.option("--ttl", "ttl_s", type=LIFETIME, help="Drop it everywhere after this long.")
@click.option(
    "--copies",
    "--replicas",
    type=click.IntRange(1, 1000),
    default=1,
    help="Wait until this many nodes have it.",
)
@click.option("--no-wait", is_flag=True, help="Do not wait for the --copies on other nodes.")
@click.option("--pin", is_flag=True, help="Never evict this node's copy.")
@click.option("--link", is_flag=True, help="Hard link the file into the store, do not copy it.")
@click.option("--follow-links", is_flag=True, help="Store what links in a folder point to.")
@click.option("--replace", is_flag=True, help="Take the place of other content of this name.")
@click.option("--if-digest", metavar="DIGEST|none", help="Replace only content with this digest.")
@click.option(
    "--timeout", "timeout_s", type=DURATION, default=0.0, help="Give up after this long (0: never)."
)
@no_start_option
@global_options
@click.argument("path", nargs=-1)
@pass_options
def import_command(
    options: GlobalOptions,
    /,
    source: str | None,
    path: tuple[str, ...],
    no_start: bool,
    **flags: Any,
) -> None:
    """Put a file, a folder or stdin into the cache.

    Several paths make several tasks, each with a line of its own, in JSON too. If some fail, the
    others are imported, and the command exits with 7.

    Without -i the cid is sha256:HEX of the content (of a folder: tree:HEX of its listing). A colon
    is part of the cid: -i model:v1 has no tag, and -i model -t v1 has one.

    With --copies N the command returns when N nodes have all of the content. If fewer nodes can
    take it, the command does not wait for them, and a warning names the cause. The cluster keeps N
    copies from then on: it replaces those on nodes that die.

    If the task has this content already, the import succeeds and mends a damaged copy on this
    node. The task lives as long as the longest --ttl of all its imports, without end if one has
    none, and gets the most --copies. --link decides about this node's copy anew; --pin stays.

    If the task has other content, the import fails with exit 8. With --replace it succeeds: after
    that every reader gets the new content. Readers that have begun finish with the old one.
    --if-digest replaces only content with this digest, or with `none` only a name that is free;
    otherwise the exit code is 8.
    """
    wanted = ImportRequest(None, **flags)
    paths = path if source is None else (source, *path)
    for given in paths or (None,):
        if not given:
            raise click.UsageError("missing argument 'PATH'")
        _check_is_local(given)
    if len(paths) > 1:
        _check_several(paths, wanted.cid)
    if wanted.cid is not None:
        encode_task_name(wanted.cid, wanted.tag)
    if wanted.if_digest not in (None, "none"):
        check_digest(wanted.if_digest)
    if paths == ("-",):
        check_stdin_position()
    elif len(paths) == 1:
        ImportSource.from_path(absolute_path(paths[0]))  # A wrong path needs no node.
    client = options.connect(autostart=not no_start)
    if len(paths) > 1:
        _import_several(options, client, paths, wanted)
        return
    (source,) = paths
    with options.create_progress_bar("import") as bar:
        if source == "-":
            parts = _stdin_parts(bar)
            query = request_fields(wanted)
            result = client.upload("/v1/tasks", query=query, parts=parts, on_progress=bar)
        else:
            named = wanted._replace(path=PurePath(absolute_path(source)))
            result = client.import_path(named, bar)
    _tell_notes(options, result, wanted.ttl_s)
    options.print_result(result, lambda: _import_lines(source, wanted.cid, result))


@click.command("stat", epilog=format_examples("stat model -t v2"))
@task_argument(verifiable=True)
@click.option("-l", "--local", is_flag=True, help="Ask this node's store only.")
@click.option("--timeout", type=DURATION, default=10.0, help="Give up after this long (0: never).")
@no_start_option
@global_options
@pass_options
def stat_command(
    options: GlobalOptions, task: TaskQuery, local: bool, timeout: float, no_start: bool
) -> None:
    """Show a task, and which nodes have it.

    Exit 0 if it can be had, 3 if there is none, 4 if no holder can be reached.

    The node connects to the first eight holders. In JSON, `reachable` says whether a holder
    answered; the text says "cannot be reached" if it did not.
    """
    query = task_query_fields(task) | {"local": local, "timeout_s": timeout}
    client = options.connect(autostart=not no_start)
    found = client.call("GET", task_path(task.cid), query=query, timeout_s=timeout or None)
    if local and not found["local"]["complete"]:
        raise TaskNotFound(
            f"{task.cid} is not complete on this node", "leave out --local, or export it"
        )
    for warning in found["warnings"]:
        options.warn(warning)
    options.print_result(found, lambda: _stat_lines(found))


@click.command("export", epilog=format_examples("export model -t v2 weights.bin"))
@task_argument(verifiable=True, path_option="target")
@click.option("-O", "--output", "target", metavar="PATH", help="Where to write; - for stdout.")
@click.option("-l", "--local", is_flag=True, help="Use this node's store only.")
@click.option("--overwrite", is_flag=True, help="Replace files of the same name; all others stay.")
@click.option(
    "--link",
    is_flag=True,
    help="Hard link the cache's read-only file, or copy it where that is not possible.",
)
@click.option("--times", is_flag=True, help="Files keep their modification times.")
@click.option("--sync", is_flag=True, help="Wait until the output would survive a power cut.")
@click.option(
    "--timeout", "timeout_s", type=DURATION, default=0.0, help="Give up after this long (0: never)."
)
@no_start_option
@global_options
@pass_options
def export_command(
    options: GlobalOptions, /, task: TaskQuery, target: str | None, no_start: bool, **flags: Any
) -> None:
    """Write a task to a file or folder.

    The output is whole and verified, or not there at all.

    A folder is written into the folder at PATH if there is one. Files of the same name need
    --overwrite; all others stay untouched.

    If the cache has no room for the content, the content goes to the output alone, and a warning
    says so. A stream then passes through $TMPDIR, or else /var/tmp. If such an export fails, the
    next one begins anew.

    A pipe, a device or an open descriptor such as /dev/stdout gets the content as a stream, a
    folder as a tar archive. After a failure a part of the content can be there. The same holds
    for a file that is a mount point, since no other file can take its place.

    If the machine stops while a folder is put into an existing one, some of its files can be there
    and others not. Each file is whole.
    """
    if not target:
        tag = ("-t", task.tag) if task.tag else ()
        words = ("gossipcache", "export", "-i", task.cid, *tag, "-O", "FILE")
        raise UsageError("the output is missing", f"name it: `{shlex.join(words)}`")
    _check_is_local(target)
    if flags["link"] and flags["times"]:
        raise UsageError(
            "--link and --times exclude each other, since a linked file has the time of the cache's"
            " own copy",
            "leave out one of the two",
        )
    client = options.connect(autostart=not no_start)
    for_folder, umask = target.endswith("/"), get_umask()
    path = PurePath(target if target == "-" else absolute_path(target))  # `./-` is a file.
    wanted = ExportRequest(task, path, requires_directory=for_folder, umask=umask, **flags)
    with options.create_progress_bar("export") as bar:
        result = export(client, wanted, bar)
    for warning in result["warnings"]:
        options.warn(warning)
    if not is_stdout(target):
        options.print_result(result, lambda: _export_lines(result))
    elif options.is_json:
        print_stderr(json.dumps(result))


@click.command("delete", epilog=format_examples("delete model -t v2"))
@task_argument(verifiable=True)
@click.option("-l", "--local", is_flag=True, help="Drop this node's copy only.")
@click.option("--force", is_flag=True, help="With --local: even the cluster's last copy.")
@click.option("-y", "--yes", is_flag=True, help="Ask no question.")
@click.option("--timeout", type=DURATION, default=10.0, help="How long holders may take.")
@no_start_option
@global_options
@pass_options
def delete_command(
    options: GlobalOptions,
    task: TaskQuery,
    local: bool,
    force: bool,
    yes: bool,
    timeout: float,
    no_start: bool,
) -> None:
    """Delete a task everywhere; it does not come back by itself.

    Says which nodes have dropped their copy. Exit 7 if a node did not confirm this in time, or is
    offline. The task is deleted all the same, and the node drops its copy when it is back.

    The files that `Cache.get` returned for the task are removed too. Exported files stay.

    On a terminal the command asks first if another node published the task.
    """
    from gossipcache.client.arguments import find_checkout_root
    from gossipcache.client.checkout_cache import CheckoutCache

    query = task_query_fields(task) | {"local": local, "force": force, "timeout_s": timeout}
    client = options.connect(autostart=not no_start)
    if not (yes or local) and sys.stdin.isatty():
        _ask_about_others(client, task)
    name = format_task_name({"cid": task.cid, "tag": task.tag})
    wait_s = timeout + timeout if timeout else None
    result = client.call("DELETE", task_path(task.cid), query=query, timeout_s=wait_s)
    CheckoutCache(find_checkout_root(options.home)).remove_task(task)
    options.print_result(result, lambda: _delete_lines(name, result["copies"], local=local))
    if pending := [copy for copy in result["copies"] if not copy["dropped"]]:
        nodes = "; ".join(f"{_node(copy)}: {copy['cause']}" for copy in pending)
        raise PartialFailure(
            f"{name} is deleted, but not all nodes confirmed that they dropped their copy"
            f" ({nodes})",
            "wait for these nodes: the deletion is remembered, and they drop their copy when they "
            "are back",
        )


def _check_is_local(path: str) -> None:
    """Raises `UsageError` for a URL, and for a path on another machine as scp(1) takes it."""
    if os.path.lexists(path):
        return
    if "://" in path:
        raise UsageError(
            f"{path} is a URL, and not a file",
            f"`curl -fL {shlex.quote(path)} | gossipcache import -i NAME -` puts it into the cache",
        )
    host, _, rest = path.partition(":")
    if rest and "/" not in host and ("@" in host or rest.startswith("/")):
        raise UsageError(
            f"{path} is on another machine", f"run this command on {host.rpartition('@')[2]}"
        )


def _ask_about_others(client: ControlClient, task: TaskQuery) -> None:
    """Raises `Interrupted` if the user does not want to delete what another node published."""
    path = task_path(task.cid, "history")
    versions = client.call("GET", path, query={"tag": task.tag})["versions"]
    if not versions or not versions[-1]["digest"]:
        return  # It was deleted already.
    last = versions[-1]
    if last["publisher"] == client.call("GET", "/v1/status")["id"]:
        return
    question = f"{escape_control_chars(last['name'])} published {escape_control_chars(task.cid)}. Delete it everywhere?"
    if not click.confirm(question, err=True):
        raise Interrupted("nothing was deleted", "answer y, or add -y")


def _check_several(paths: tuple[str, ...], cid: str | None) -> None:
    """Raises `UsageError` if these paths cannot become several tasks."""
    if cid is not None:
        raise UsageError(
            f"-i {cid} names one task, but there are {len(paths)} paths",
            "leave out -i, or put the files into a folder and import the folder",
        )
    if "-" in paths:
        raise UsageError(
            "stdin cannot be imported together with other paths",
            "import `-` by a command of its own",
        )
    names = [path for path in paths if not os.path.lexists(path)]
    if len(paths) <= 3 and len(names) == len(paths) - 1:
        (file,) = set(paths) - set(names)
        tag = ["-t", *names[1:]] if names[1:] else []
        command = shlex.join(("gossipcache", "import", "-i", names[0], *tag, file))
        raise UsageError(
            f"there is no file {names[0]}",
            f"if {names[0]} is the name of the task, run `{command}`",
        )


def _import_several(
    options: GlobalOptions, client: ControlClient, paths: tuple[str, ...], wanted: ImportRequest
) -> None:
    """Imports each path as a task. Raises `PartialFailure` if some fail."""
    errors: list[GossipcacheError] = []
    for batch in _batches(paths):
        with options.create_progress_bar("import") as bar:
            ended = _import_batch(client, batch, wanted, bar)
        for path, result in zip(batch, ended, strict=True):
            if isinstance(result, GossipcacheError):
                message = f"{path} was not imported ({result.message})"
                error = from_code(result.code, message, result.hint)
                print_error(error, home=options.home_path, as_json=options.is_json)
                errors.append(result)
            else:
                _tell_notes(options, result, wanted.ttl_s)
                options.print_result({"path": path} | result, partial(_import_line, path, result))
    hint = "mend what the errors above say, and import these paths again"
    if len(errors) == len(paths):
        codes = {error.code for error in errors}
        code = codes.pop() if len(codes) == 1 else GossipcacheError.code
        raise from_code(code, f"none of the {len(paths)} paths could be imported", hint)
    if errors:
        raise PartialFailure(f"{len(errors)} of {len(paths)} paths could not be imported", hint)


def _batches(paths: tuple[str, ...]) -> Iterator[list[str]]:
    """Groups neighbouring small files, since one request for many is faster. Everything else is
    alone, so that the user sees the progress."""
    batch: list[str] = []
    for path in paths:
        is_small = os.path.isfile(path) and os.path.getsize(path) <= MAX_BATCHED_FILE_BYTES
        if batch and (not is_small or len(batch) == MAX_BATCH):
            yield batch
            batch = []
        if is_small:
            batch.append(path)
        else:
            yield [path]
    if batch:
        yield batch


def _import_batch(
    client: ControlClient, paths: list[str], wanted: ImportRequest, bar: ProgressBar
) -> list[dict[str, Any] | GossipcacheError]:
    """The result or error of each path."""
    requests = [wanted._replace(path=PurePath(absolute_path(path))) for path in paths]
    if len(requests) == 1:
        try:
            return [client.import_path(requests[0], bar)]
        except GossipcacheError as error:
            return [error]
    # Only this needs the modules of the library, which take time to load.
    from msgspec.structs import asdict

    from gossipcache.client.batches import import_files

    ended = import_files(client, requests)
    return [asdict(one.get()) if one.error is None else one.error for one in ended]


def _tell_notes(options: GlobalOptions, result: dict[str, Any], ttl_s: float | None) -> None:
    """Prints warnings about a successful import."""
    if ttl_s is not None and result["already_present"]:
        _tell_longer_life(options, result.get("expires_at"), time.time() + ttl_s)
    if skipped := result.get("skipped"):
        more = f" and {len(skipped) - MAX_TOLD} more" if len(skipped) > MAX_TOLD else ""
        options.warn(
            f"left out {', '.join(skipped[:MAX_TOLD])}{more}, since the cache takes no"
            " sockets, pipes and devices, no unfinished output, and no home of a node"
        )
    for warning in result["warnings"]:
        options.warn(warning)


def _tell_longer_life(options: GlobalOptions, expires_at: int | None, asked: float) -> None:
    """Says that an earlier import needs the task for longer than this one."""
    if expires_at is None:
        options.notify("note: the task does not expire, since an earlier import has no --ttl")
    elif expires_at > asked + 1:
        options.notify(
            f"note: the task expires later, at {format_utc(expires_at)}, for an earlier import"
        )


def _stdin_parts(bar: ProgressBar) -> Iterator[bytes | PipeChunk]:
    """What comes from stdin. During a pause, empty parts let the sender look whether the node has
    ended the import."""
    done = 0
    waiting = select.poll()
    waiting.register(0, select.POLLIN)
    try:
        is_pipe = stat.S_ISFIFO(os.fstat(0).st_mode)
        if is_pipe:
            with suppress(OSError):  # The system allows no larger pipe.
                fcntl.fcntl(0, fcntl.F_SETPIPE_SZ, STDIN_BYTES)
        while True:
            if not waiting.poll(PAUSE_MS):
                yield b""
                continue
            part = _piped() if is_pipe else os.read(0, STDIN_BYTES)
            size = part.size_bytes if isinstance(part, PipeChunk) else len(part)
            if not size:
                return
            yield part
            done += size
            bar({"phase": "sending", "done_bytes": done, "total_bytes": None})
    except OSError as error:
        raise UsageError(
            f"stdin cannot be read ({error.strerror})", "name a file, or send the content to stdin"
        ) from error


def _piped() -> PipeChunk:
    """The bytes that wait in the pipe on stdin: none once all writers have closed the pipe."""
    size_bytes = fcntl.ioctl(0, termios.FIONREAD, bytes(4))
    return PipeChunk(0, int.from_bytes(size_bytes, sys.byteorder))


def _import_line(path: str, result: dict[str, Any]) -> list[str]:
    there = ", was already there" if result["already_present"] else ""
    return [f"imported {path}: {format_task_name(result)} ({format_size(result['size'])}{there})"]


def _import_lines(source: str, cid: str | None, result: dict[str, Any]) -> Iterator[str]:
    """`source` and `cid`: as the user gave them."""
    if result["already_present"]:
        yield f"was already there: {format_task_name(result)}; this node has a whole copy now"
    else:
        yield f"imported: {format_task_name(result)}"
    digest = "" if result["digest"] == result["cid"] else f", {result['digest']}"
    yield f"size {format_size(result['size'])}, {format_count(result['pieces'], 'piece')}{digest}"
    copies = f"content on {format_count(result['copies'], 'node')}, "
    if result["already_present"] and result["copies"] == 1:
        copies = ""  # Others can have it too: without --copies, an import does not look.
    records = format_count(result["record_copies"], "scheduler")
    yield f"{copies}record on {records}, {result['seconds']:.2f} s"
    is_named = source != "-" and not source.startswith("/dev/fd/")  # that is `<(command)`
    output = os.path.basename(absolute_path(source)) or "FOLDER" if is_named else "FILE"
    tag = ("-t", result["tag"]) if result["tag"] else ()
    exporting = ("gossipcache", "export", "-i", result["cid"], *tag, "-O", output)
    yield f"to get it: {shlex.join(exporting)}"
    if cid is None:
        naming = ("gossipcache", "import", "-i", "NAME", *tag, source)
        yield f"to name it: {shlex.join(naming)}"


def _stat_lines(found: dict[str, Any]) -> Iterator[str]:
    yield format_task_name(found)
    pieces = format_count(found["pieces"], "piece")
    yield f"size       {found['size']} ({format_size(found['size'])}), {pieces}"
    yield f"digest     {found['digest']}"
    names, publisher = found["names"], found["publisher"]
    name = f"{names[publisher]} " if publisher in names else ""
    yield f"publisher  {name}{publisher}"  # The option --publisher takes the id.
    replicas = [found["owner"] or "unknown", *found["replicas"]]
    yield f"replicas   {', '.join(names.get(node, node) for node in replicas)}"
    if found["expires_at"] is not None:
        yield f"expires    {format_utc(found['expires_at'])}"
    for holder in found["holders"]:
        part = "complete" if holder["complete"] else format_count(holder["pieces"], "piece")
        lost = "" if holder["reachable"] else ", cannot be reached"
        yield f"holder     {_node(holder)} {part}{lost}"


def _delete_lines(name: str, copies: list[dict[str, Any]], *, local: bool) -> Iterator[str]:
    yield f"deleted the copy of {name} on this node" if local else f"deleted {name}"
    for copy in copies:
        if not copy["dropped"]:
            yield f"not confirmed by {_node(copy)} ({copy['cause']})"
        elif not local:
            yield f"dropped by {_node(copy)}"


def _node(node: dict[str, Any]) -> str:
    return f"{node['name']} {format_address(node['address'])}"


def _export_lines(result: dict[str, Any]) -> Iterator[str]:
    seconds = result["seconds"]
    rate = f", {format_size(result['size'] / seconds)}/s" if seconds > 0 else ""
    yield f"wrote {result['path']}: {format_size(result['size'])} in {seconds:.2f} s{rate}"
    for source in sorted(result["sources"], key=lambda source: str(source["name"])):
        yield f"{format_size(source['size_bytes'])} from {source['name']}"
    if result["resumed_bytes"]:
        yield f"{format_size(result['resumed_bytes'])} were on this machine already"
