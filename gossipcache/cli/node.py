"""The node itself: node run, start, stop, status, logs."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar, cast

import click

from gossipcache.cli.options import (
    GlobalOptions,
    format_examples,
    global_options,
    pass_options,
    read_token_argument,
)
from gossipcache.cli.output import format_task_name
from gossipcache.client.api import ControlClient
from gossipcache.errors import (
    GossipcacheError,
    HomeInUse,
    NodeUnreachable,
    TimedOut,
    from_code,
    normalize_error,
)
from gossipcache.home.directory import SYSTEM_SOCKET, Home, absolute_path, parse_ready_line
from gossipcache.model.units import format_count, format_size

F = TypeVar("F", bound=Callable[..., Any])

_KEYS = {
    "quota": "store.quota_bytes",
    "upload_rate": "transfer.upload_rate",
    "download_rate": "transfer.download_rate",
    "max_uploads": "transfer.max_uploads",
    "gateway": "gateway.listen",
    "gateway_tokens": "gateway.tokens",
    "gateway_cert": "gateway.cert",
    "gateway_key": "gateway.key",
}
"""The settings whose flags have other names."""
END_WITHIN_S = 6.0
KILL_WITHIN_S = 2.0
MAX_NAMED = 10
"""Most tasks that a warning names."""


def _absolute(_context: click.Context, _option: click.Parameter, path: str | None) -> str | None:
    """The node can have another working folder than the user."""
    return None if path is None else absolute_path(path)


def _run_options(command: F) -> F:
    """What `run` and `start` take; each value is checked by `gossipcache.home.settings`."""
    for decorate in reversed((
        click.option("--name", help="What members call this node; default: the machine's name."),
        click.option("--listen", metavar="HOST:PORT", help="TCP and UDP; port 0 picks one."),
        click.option("--join", multiple=True, metavar="HOST:PORT",
                     help="Any member, or dns:NAME:PORT for all nodes of a name; repeatable."),
        click.option("--forget-members", is_flag=True,
                     help="Forget the last run's members and a saved --join. Applies once."),
        click.option("--advertise", metavar="HOST:PORT", help="What others dial, if it differs."),
        click.option("--role", "roles", multiple=True, type=click.Choice(("peer", "scheduler")),
                     help="Default: both."),
        click.option("--zone", help="Where it stands; nodes fetch within their zone if they can."),
        click.option("--http", metavar="HOST:PORT", help="Control API on TCP; needs the token."),
        click.option("--gateway", metavar="HOST:PORT",
                     help="Serve curl, docker and other tools there; see docs/how-to/gateways.md."),
        click.option("--gateway-tokens", metavar="FILE", callback=_absolute,
                     help="Who may use it: lines such as `write TOKEN`."),
        click.option("--gateway-cert", metavar="FILE", callback=_absolute,
                     help="Speak HTTPS with the certificate in this PEM file."),
        click.option("--gateway-key", metavar="FILE", callback=_absolute,
                     help="The private key of the certificate, in PEM."),
        click.option("--metrics", metavar="HOST:PORT",
                     help="Serve metrics for Prometheus there; see docs/reference/metrics.md."),
        click.option("--shared-socket", metavar="PATH", callback=_absolute,
                     help="Also serve the group of this folder there; see docs/how-to/system-wide-node.md."),
        click.option("--quota", metavar="SIZE", help="Limit of the store."),
        click.option("--upload-rate", metavar="RATE", help="What is sent at most, as 100MiB/s."),
        click.option("--download-rate", metavar="RATE", help="What is fetched at most."),
        click.option("--max-uploads", metavar="N", help="Pieces sent at once; default 64."),
        click.option("--insecure-plaintext", is_flag=True,
                     help="Let --http or --gateway face a network though tokens travel in clear."),
        click.option("--log-level", metavar="LEVEL", help="debug, info, warning or error."),
        click.option("--log-format", metavar="FORMAT", help="human or json."),
    )):  # fmt: skip
        command = decorate(command)
    return command


@click.group("node")
def node_group() -> None:
    """Run, start, stop this home's node."""


@node_group.command("run", epilog=format_examples("node run --listen 127.0.0.1:7101"))
@_run_options
@click.option("--invite", metavar="CODE",
              help="Join by this code, or file with a code, unless this is a member.")  # fmt: skip
@global_options
@pass_options
def run_command(options: GlobalOptions, /, invite: str | None, **flags: object) -> None:
    """Run in the foreground until SIGINT or SIGTERM; a second signal forces an exit.

    Flags apply to this run only, and are not saved in config.toml.
    """
    from gossipcache.client.autostart import freeze_gc_after_imports

    with freeze_gc_after_imports():
        from gossipcache.daemon.process import run_foreground

    wanted = _by_key(flags)
    if invite is not None:
        from gossipcache.auth.invites import parse_invite_token
        from gossipcache.client.enroll import join_before_start

        seeds = join_before_start(options.home, parse_invite_token(read_token_argument(invite)))
        wanted["join"] = (*seeds, *cast("tuple[str, ...]", wanted.get("join", ())))
    run_foreground(options.home, wanted)


@node_group.command("start", epilog=format_examples("node start --quota 100GiB"))
@_run_options
@global_options
@pass_options
def start_command(options: GlobalOptions, /, **flags: object) -> None:
    """Run in the background; returns when the node serves.

    Once the node has started, the flags are saved in config.toml and apply to every later start;
    `gossipcache config unset` removes one. A node that already runs with these flags keeps running.

    A node that cannot join yet runs alone and keeps trying. The command then exits with 4, or with
    0 and a warning if the node knows members of last time: these may be starting too. Exit 10 if
    --join names a node of another cluster.
    """
    _start(options, _by_key(flags))


@node_group.command("restart", epilog=format_examples("node restart --quota 200GiB"))
@_run_options
@global_options
@pass_options
def restart_command(options: GlobalOptions, /, **flags: object) -> None:
    """Stop the node and start it again. Flags are saved in config.toml, as by `node start`.

    A node that runs in the foreground has to be started again there, a service by its manager.
    """
    from gossipcache.client.autostart import read_settings

    home, wanted = options.home, _by_key(flags)
    read_settings(home, wanted)  # Nothing ends for a wrong flag.
    with ended_node(options):
        _start(options, wanted)


@contextmanager
def ended_node(options: GlobalOptions) -> Iterator[None]:
    """Ends the node on `home` for a block that starts it in another way. If the block fails, the
    node comes back as it was."""
    from gossipcache.client.autostart import start_background_node

    home = options.home
    check_may_restart(home)
    before = home.read_running_node() if home.is_locked() else None
    if home.is_locked():
        end_node(home)
    try:
        yield
    except (GossipcacheError, OSError):  # as for a wrong --listen or a full disk
        if before is not None and before.mode == "background" and not home.is_locked():
            try:
                start_background_node(home, "background", {})
            except (GossipcacheError, OSError):  # The first error says what is wrong.
                options.warn(
                    "the node is now stopped, because it cannot start with the settings"
                    f" in {home.config_path}; fix the cause, or run `gossipcache config unset KEY`"
                )
        raise


def check_may_restart(home: Home) -> None:
    """Raise `HomeInUse` if a terminal, a service, a program or another host runs the node."""
    home.check_node_can_be_stopped()
    running = home.read_running_node() if home.is_locked() else None
    if running is not None and running.mode == "foreground":
        raise HomeInUse(
            f"process {running.pid} runs a node on {home.path} in the foreground",
            "end it by Ctrl-C or systemctl stop, and run this command again",
        )


def start_and_save(
    options: GlobalOptions, flags: dict[str, object], changes: dict[str, object]
) -> str:
    """Start the node with `flags`, write `changes` to `config.toml`, and return the ready line.

    Nothing is written if the start fails, so that a bad flag cannot break later starts.
    """
    from gossipcache.client.autostart import start_background_node

    try:
        ready = start_background_node(options.home, "background", flags)
    except (TimedOut, KeyboardInterrupt):
        if options.home.is_locked():  # We have stopped waiting, but the node is still coming up.
            _save_settings(options, changes)
        raise
    _save_settings(options, changes)
    return ready


def _save_settings(options: GlobalOptions, changes: dict[str, object]) -> None:
    from gossipcache.cli.config import warn_if_overridden
    from gossipcache.home.config_file import update_config

    if not changes:
        return
    try:
        update_config(options.home, changes)
    except (GossipcacheError, OSError) as error:
        cause = normalize_error(error).message
        options.warn(f"the next start will lose {', '.join(changes)}: {cause}")
    else:
        warn_if_overridden(options, changes)


def _start(options: GlobalOptions, wanted: dict[str, object]) -> None:
    from gossipcache.client.autostart import find_matching_node, read_settings

    changes = dict(wanted)
    seeds = changes.pop("join", None)
    if changes.pop("forget_members", False) and seeds is None:
        wanted, changes = wanted | {"join": ""}, changes | {"join": None}
    read_settings(options.home, wanted)  # Reject an invalid flag before we create the home.
    with options.lock_home(Home.lock_startup) as home:  # Another command may start it concurrently.
        settings = read_settings(home, wanted)
        if settings.warning:
            options.notify(settings.warning)
        is_newcomer = bool(wanted.get("join")) and not home.has_saved_members()
        running = find_matching_node(home, settings)
        if running is not None:
            _save_settings(options, changes)
        ready = running or start_and_save(options, wanted, changes)
    options.print_result(parse_ready_line(ready), lambda: [ready])
    problems = ControlClient(home).call("GET", "/v1/members", timeout_s=5.0)["problems"]
    # A seed that is down may come back, but one that rejects us would fail every later start.
    is_rejected = any(each["code"] not in (NodeUnreachable.code, "renamed") for each in problems)
    if seeds is not None and not is_rejected:
        _save_settings(options, {"join": seeds})
    for problem in problems:
        is_final = is_newcomer or problem["code"] != NodeUnreachable.code
        if is_final and running is None:
            raise from_code(problem["code"], problem["message"], problem["hint"])
        options.warn(problem["message"], problem["hint"])


@node_group.command("stop", epilog=format_examples("node stop"))
@global_options
@pass_options
def stop_command(options: GlobalOptions) -> None:
    """End the node; it tells its members first.

    Says which tasks no other node has. Others cannot get them until the node runs again; use
    `gossipcache node drain` to give them away first.
    """
    home, client = options.home, ControlClient(options.home)
    was_running, only_here = home.is_locked(), None
    if was_running:
        only_here = end_node(home, look=True)
    elif client.is_listening() and client.uses_system_node:
        was_running, only_here = True, _end_machine_node(client)
    only_here = only_here or {"tasks": []}
    _tell_only_here(options, only_here)
    message = "stopped" if was_running else f"no node runs on the home {home.path}"
    options.print_result(
        {"stopped": was_running, "only_here": only_here["tasks"]}, lambda: [message]
    )


def _end_machine_node(client: ControlClient) -> dict[str, Any] | None:
    """`end_node` for the node of the machine. Raises `NotPermitted` for most users."""
    answer = client.call("POST", "/v1/stop", body={"look": True}, timeout_s=END_WITHIN_S)
    deadline = time.monotonic() + END_WITHIN_S
    while client.is_listening() and client.uses_system_node:
        if time.monotonic() >= deadline:
            raise TimedOut(
                "the node of this machine does not end", "run systemctl stop gossipcache"
            )
        time.sleep(0.02)
    return answer.get("only_here")


def _tell_only_here(options: GlobalOptions, only_here: dict[str, Any]) -> None:
    if tasks := only_here["tasks"]:
        options.warn(
            f"only this node has {task_names(tasks)}; others cannot get this until"
            " the node runs again",
            "`gossipcache node start`, then `node drain`.",
        )
    if count := only_here.get("unchecked"):
        options.warn(
            f"no scheduler said in time whether other nodes have {format_count(count, 'task')}"
            " of this node"
        )


def task_names(tasks: list[dict[str, Any]]) -> str:
    """The first ones by name, and how many more there are."""
    more = f" and {len(tasks) - MAX_NAMED} more" if len(tasks) > MAX_NAMED else ""
    return ", ".join(map(format_task_name, tasks[:MAX_NAMED])) + more


@node_group.command("drain", epilog=format_examples("node drain"))
@global_options
@pass_options
def drain_command(options: GlobalOptions) -> None:
    """Give what only this node has to other nodes, then end the node.

    Each task gets as many copies on other nodes as `import --copies` asked for, or as nodes are
    alive. If other nodes cannot take all tasks, the node stays, and the command names these tasks
    and exits with 9. Ctrl-C ends the work, and the node stays too.

    The last scheduler refuses with exit code 10 while other members depend on it.
    """
    home = options.home
    home.check_node_can_be_stopped()
    with options.create_progress_bar("draining") as bar:
        result = ControlClient(home).run("/v1/drain", body={}, on_progress=bar)
    _await_end(home)
    options.print_result(result, lambda: _drain_lines(result))


def _drain_lines(result: dict[str, Any]) -> list[str]:
    size, tasks = format_size(result["copied_bytes"]), format_count(result["tasks"], "task")
    return [f"drained and stopped: copied {result['copied']} of {tasks} ({size})"]


@node_group.command("status", epilog=format_examples("node status"))
@global_options
@pass_options
def status_command(options: GlobalOptions) -> None:
    """Show how the node is, and why this one answers: exit 0 if it serves, 4 if not."""
    from gossipcache.client.arguments import find_checkout_root
    from gossipcache.client.checkout_cache import CheckoutCache

    client = ControlClient(options.home)
    try:
        status = client.call("GET", "/v1/status", timeout_s=5.0)
    except NodeUnreachable as error:
        from gossipcache.client.autostart import explain_system_node_access

        message = f"{error.message}{explain_system_node_access(client.home)}"
        raise NodeUnreachable(message, error.hint) from error
    status |= _answering(client)
    outputs = CheckoutCache(find_checkout_root(options.home))
    sizes = [output.size_bytes for output in outputs.scan() if output.is_complete]
    status |= {
        "outputs": len(sizes),
        "outputs_bytes": sum(sizes),
        "outputs_path": str(outputs.path),
    }
    options.print_result(status, lambda: _status_lines(status))


@node_group.command("logs", epilog=format_examples("node logs --follow"))
@click.option("-n", "--lines", default=100, show_default=True, help="How many of the last lines.")
@click.option("-f", "--follow", is_flag=True, help="Show new lines too, until Ctrl-C.")
@global_options
@pass_options
def logs_command(options: GlobalOptions, lines: int, follow: bool) -> None:
    """Show the log of a node that runs in the background.

    A node in the foreground logs to its terminal, and a service to the log of the system.
    """
    home = options.home
    running = home.read_running_node() if home.is_locked() else None
    if running is not None and running.mode == "foreground":
        message = f"process {running.pid} runs in the foreground, and logs there"
        raise GossipcacheError(message, "look at its terminal, or use journalctl for a service")
    if not home.log_path.exists():
        hint = "the node of this machine logs to the system: journalctl --unit gossipcache"
        raise GossipcacheError(f"no node has run in the background on {home.path}", hint)
    # `tail` also follows a log that is renamed and begun anew.
    following = ["-F"] if follow else []
    os.execvp("tail", ["tail", "-n", str(lines), *following, str(home.log_path)])


def _answering(client: ControlClient) -> dict[str, str]:
    """The socket of the node that answers, and why it is this one."""
    home = client.home
    if client.uses_system_node:
        return {
            "control": str(SYSTEM_SOCKET),
            "chosen": "machine",
            "reason": "it serves all users of this machine, and you run no node of your own",
        }
    chosen = "user" if home.is_default else "home"
    reason = "it is your own" if home.is_default else "--home or GOSSIPCACHE_HOME names it"
    return {"control": str(home.control_path), "chosen": chosen, "reason": reason}


def _by_key(flags: dict[str, object]) -> dict[str, object]:
    """Return the flags that were given, by the keys of their settings."""
    absent = (None, (), False)
    return {_KEYS.get(name, name): value for name, value in flags.items() if value not in absent}


def end_node(home: Home, *, look: bool = False) -> dict[str, Any] | None:
    """Ends the node on `home` in order. With `look` returns which tasks no other node has, if the
    node can tell. Raises `HomeInUse` if it runs inside a program."""
    from gossipcache.client.autostart import wait_for_starting_node

    home.check_node_can_be_stopped()
    answer: dict[str, Any] = {}
    client = ControlClient(Home(home.path))  # never the node of the machine
    wait_for_starting_node(client)  # A node that is just starting would be killed below.
    try:
        body = {"look": look}
        answer = client.call("POST", "/v1/stop", body=body, timeout_s=END_WITHIN_S)
    except (NodeUnreachable, TimedOut):
        _signal(home, signal.SIGTERM)
    _await_end(home)
    return answer.get("only_here")


def _await_end(home: Home) -> None:
    """Waits until a stopping node has ended. Kills a node that hangs."""
    if home.wait_until_unlocked(END_WITHIN_S):
        return
    _signal(home, signal.SIGKILL)
    if not home.wait_until_unlocked(KILL_WITHIN_S):
        raise GossipcacheError(
            f"the node on {home.path} was killed and does not end",
            "its disk may hang: see the log of the system",
        )


def _signal(home: Home, number: signal.Signals) -> None:
    """Signal the node on `home`. Raise `HomeInUse` if its pid may mean another process here."""
    holder = home.find_lock_holder()
    if holder is not None and holder.is_alive_here():
        with suppress(ProcessLookupError):
            os.kill(holder.pid, number)
    elif not home.wait_until_unlocked(KILL_WITHIN_S):
        raise HomeInUse(
            f"cannot stop the node on {home.path}: its process is not visible from here",
            "stop it on the host or in the container that started it",
        )


def _status_lines(status: dict[str, Any]) -> list[str]:
    since = time.strftime("%H:%M:%S", time.gmtime(status["uptime_s"] % 86400))
    return [
        f"node     {status['name']} {status['id']}",
        f"version  {status['version']}, process {status['pid']}",
        f"answers  at {status['control']}: {status['reason']}",
        f"listens  {status['listen'] or 'on no network port'} ({', '.join(status['roles'])})",
        f"members  {status['members_alive']} alive",
        f"store    {format_count(status['tasks'], 'task')}, {format_size(status['store_bytes'])}",
        f"outputs  {status['outputs']} of Cache.get, {format_size(status['outputs_bytes'])}"
        f" in {status['outputs_path']}",
        f"keeps    {format_count(status['records'], 'record')} of tasks",
        f"up       {int(status['uptime_s'] // 86400)} d {since}",
    ]
