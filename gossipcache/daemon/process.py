"""The lifecycle of the daemon process: locking, startup, signals and shutdown.

`background` calls `run_daemon`, and `gossipcache node run` calls `run_foreground`.
"""

import ctypes
import gc
import logging
import math
import os
import signal
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from zlib import crc32

import trio

from gossipcache.client.transport.api import ControlClient
from gossipcache.daemon.embedded import prepare_home, running_node
from gossipcache.daemon.listeners import ControlServer, serve_gateway
from gossipcache.daemon.log import STDOUT, LineWriter, configure_logging, flush_log, quote_logfmt
from gossipcache.daemon.preload import load_lazy_imports
from gossipcache.errors import GossipcacheError, HomeInUse
from gossipcache.home.autostart_block import allow_autostart, block_autostart
from gossipcache.home.config_file import read_settings
from gossipcache.home.directory import Home, SettingValues
from gossipcache.home.node_lock import (
    RunMode,
    RunningNode,
    check_not_used_by_other_host,
    find_running_node,
    lock_node,
    wait_until_unlocked,
    write_running_node,
)
from gossipcache.home.settings import Settings
from gossipcache.node.node import Node
from gossipcache.requests import StopRequest
from gossipcache.system.build import compute_build_id, protect_copy
from gossipcache.system.concurrency import run_and_log_errors, supervise, unwrap_single_error
from gossipcache.system.paths import is_present
from gossipcache.system.resource_limits import find_low_hard_limits, raise_open_file_limit

FORCE_EXIT_TIMEOUT_S = 4.5
"""Force an exit if a graceful shutdown takes longer than this. The store is crash-safe."""
TAKEOVER_TIMEOUT_S = 10.0
JOIN_WARNING_DELAY_S = 0.5
"""Log the reason if the node has not joined its cluster after this long."""
READY_JOIN_TIMEOUT_S = 2.5
"""Maximum time to delay the ready line while joining. The node already serves requests."""
GC_THRESHOLDS = (20_000, 1, 1)
"""The thresholds of the three generations of the garbage collector.

With Python's default of 700 for the first, collection took 5% of CPU in small imports. At 20,000, a
node collects about once a minute. The other two multiply that interval, so they must be low, or the
reference cycles of closed connections and finished downloads would accumulate for hours. CPython
still defers a full collection until the oldest generation has grown by a quarter.
"""

MALLOC_ARENAS = 2
"""The number of malloc arenas shared by all threads.

By default glibc creates up to eight per CPU. Memory freed in one arena cannot be reused by another,
so a node's memory use would keep growing for hours.
"""
_M_ARENA_MAX = -8  # mallopt(3)

_log = logging.getLogger("gossipcache.daemon")


ReadyCallback = Callable[[str], None]
"""A callback that receives the ready line."""


def run_foreground(home: Home, flags: SettingValues) -> None:
    """Run a node until it is stopped, printing its ready line to stdout."""
    settings = load_settings_and_configure_logging(home, flags)
    stdout = LineWriter(STDOUT)

    try:
        run_daemon(home, settings, "foreground", stdout.put)
    finally:
        stdout.flush()


def _notify_systemd() -> None:
    """Report readiness to a systemd unit with `Type=notify`. See sd_notify(3)."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, suppress(OSError):
            manager.connect(address.replace("@", "\0", 1))
            manager.send(b"READY=1")


def load_settings_and_configure_logging(
    home: Home, flags: SettingValues, log_path: Path | None = None
) -> Settings:
    """Load the settings and set up logging.

    `log_path` is the file to which stderr is redirected.
    """
    settings = read_settings(home, flags)
    configure_logging(settings["log_level"], settings["log_format"], path=log_path)
    if settings.warning:
        _log.warning(settings.warning)
    return settings


def run_daemon(home: Home, settings: Settings, mode: RunMode, on_ready: ReadyCallback) -> None:
    """Run a node in this process until SIGINT, SIGTERM or `POST /v1/stop`.

    A node started explicitly replaces an auto-started one. Raises `HomeInUse` if any other node is
    running in `home`.
    """
    os.umask(0o077)
    gc.set_threshold(*GC_THRESHOLDS)
    with suppress(AttributeError):  # Not glibc.
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, MALLOC_ARENAS)
    raise_open_file_limit()
    limits = find_low_hard_limits()
    if mode == "foreground":
        limits.pop("PRIORITY", None)  # Assume that the user chose it deliberately.
    if limits:
        _log.warning(
            "inherited resource limits are too low and only root can raise them;"
            " start the node from a shell with higher limits",
            extra={"fields": limits},
        )
    load_lazy_imports()
    prepare_home(home, settings)
    if mode != "auto":
        stop_autostarted_node(home)
    with lock_node(home):
        if mode == "foreground":
            # Its flags are not saved, and a service manager may be about to start it again.
            block_autostart(home, "'node run' last started it")
        else:
            allow_autostart(home)
        try:
            trio.run(partial(_serve_until_stopped, home, settings, mode, on_ready, limits))
        except BaseExceptionGroup as group:
            raise unwrap_single_error(group) from None


def stop_autostarted_node(home: Home) -> None:
    """Stop the auto-started node in `home`, if there is one, and wait for it to exit."""
    check_not_used_by_other_host(home)
    running = find_running_node(home)
    if running is None or running.mode != "auto":
        return
    _log.info("taking over from an auto-started node", extra={"fields": {"pid": running.pid}})
    with suppress(GossipcacheError):
        ControlClient(Home(home.path)).send(StopRequest(), timeout_s=TAKEOVER_TIMEOUT_S)
    if not wait_until_unlocked(home, TAKEOVER_TIMEOUT_S):
        raise HomeInUse(
            f"cannot start in {home.path}: the auto-started node (pid {running.pid}) did not stop"
        )


async def _serve_until_stopped(
    home: Home, settings: Settings, mode: RunMode, on_ready: ReadyCallback, limits: dict[str, int]
) -> None:
    stopping, serving, draining = trio.Event(), trio.Event(), trio.Event()
    drain_timeout_s = settings["drain_timeout_s"]
    networked = settings.has_cluster_address or is_present(home.credentials_path)

    def on_signal(signum: int) -> None:
        if stopping.is_set() or draining.is_set():
            if signum == signal.SIGHUP:
                return  # At shutdown, systemd sends a login session's processes both signals.
            _exit_now(128 + signum)
        should_drain = signum == signal.SIGTERM and drain_timeout_s and serving.is_set()
        (draining if should_drain else stopping).set()

    async def drain_and_stop(node: Node) -> None:
        await draining.wait()
        _log.info("draining")
        await run_and_log_errors(
            node.metrics, "draining", node.services.drainer.drain_before_stop, drain_timeout_s
        )
        stopping.set()

    async with trio.open_nursery() as outer:
        await outer.start(_receive_signals, on_signal)
        outer.start_soon(_enforce_shutdown_deadline, stopping, serving, outer.cancel_scope)
        async with (
            running_node(home, settings, networked=networked) as node,
            trio.open_nursery() as nursery,
        ):
            control = ControlServer(home, node, stopping.set, limits)
            shared = Path(settings["shared_socket"]) if settings["shared_socket"] else None
            gateway_address = None
            if node.config.gateway.listen is not None:
                gateway_address = await nursery.start(serve_gateway, node, control.api, shared)
            metrics_address = None
            if settings["metrics"] is not None:
                serve = partial(control.serve_metrics, settings["metrics"])
                metrics_address = await nursery.start(serve)
            # This listener comes last, because `node ready` takes an answer to mean that all run.
            await nursery.start(control.serve, shared)
            ready = _format_ready_line(
                node=node.node_id.hex(),
                name=node.services.status.describe_node().name,
                listen=node.address or "none",
                control=home.control_path,
                gateway=gateway_address,
                metrics=metrics_address,
            )
            protect_copy(f"node-{crc32(bytes(home.path)):08x}")
            running = RunningNode(os.getpid(), mode, ready, settings.to_json(), compute_build_id())
            try:
                write_running_node(home, running)
            except OSError:  # The disk may be full, so keep retrying.
                write = partial(_write_running_node, home, running)
                nursery.start_soon(supervise, node.metrics, "writing node.json", write)
            serving.set()
            fields = {"node": node.node_id, "listen": node.address}
            _log.info("ready", extra={"fields": fields})
            report_ready = partial(_report_ready, node, ready, on_ready)
            nursery.start_soon(
                run_and_log_errors, node.metrics, "reporting readiness", report_ready
            )
            if mode == "auto" and not networked and not settings.has_listeners:
                nursery.start_soon(_stop_when_idle, control, settings["idle_timeout_s"], stopping)
            nursery.start_soon(drain_and_stop, node)
            await stopping.wait()
            _log.info("stopping")
            nursery.cancel_scope.cancel()
        outer.cancel_scope.cancel()


async def _report_ready(node: Node, ready: str, on_ready: ReadyCallback) -> None:
    """Report that the node is ready, after waiting briefly to see whether it joins the cluster."""
    if not await node.wait_for_join(JOIN_WARNING_DELAY_S):
        for problem in node.services.status.list_problems():
            _log.info(problem.message)
        await node.wait_for_join(READY_JOIN_TIMEOUT_S - JOIN_WARNING_DELAY_S)
    on_ready(ready)
    _notify_systemd()


async def _write_running_node(home: Home, running: RunningNode) -> None:
    write_running_node(home, running)


async def _enforce_shutdown_deadline(
    stopping: trio.Event, serving: trio.Event, cancel_scope: trio.CancelScope
) -> None:
    """Wait for a stop request, then start the forced-exit timer and cancel any ongoing startup."""
    await stopping.wait()
    _force_exit_after(FORCE_EXIT_TIMEOUT_S)
    if not serving.is_set():
        cancel_scope.cancel()


async def _receive_signals(
    on_signal: Callable[[int], None], task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Call `on_signal` for SIGINT and SIGTERM, and for SIGHUP unless nohup(1) has ignored it."""
    signums = [signal.SIGINT, signal.SIGTERM]
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        signums.append(signal.SIGHUP)
    with trio.open_signal_receiver(*signums) as received:
        task_status.started()
        async for signum in received:
            on_signal(signum)


async def _stop_when_idle(control: ControlServer, idle_s: float, stopping: trio.Event) -> None:
    await control.wait_idle(idle_s)
    while not await control.remove_socket_if_idle():
        await control.wait_idle(idle_s)
    _log.info("idle timeout reached", extra={"fields": {"idle_s": idle_s}})
    stopping.set()


def _force_exit_after(seconds: float) -> None:
    """Schedule an exit that happens even if a worker thread is stuck hashing or writing."""
    timer = threading.Timer(seconds, _exit_now, (1,))
    timer.daemon = True
    try:
        timer.start()
    except RuntimeError:  # No thread can start. SIGALRM has no handler, so it ends the process.
        signal.alarm(math.ceil(seconds))


def _exit_now(code: int) -> None:
    _log.warning("forcing exit")
    flush_log()
    os._exit(code)


def _format_ready_line(**fields: object) -> str:
    """Format the line `ready node=... listen=... control=...`, which scripts parse."""
    pairs = [f"{name}={quote_logfmt(value)}" for name, value in fields.items() if value is not None]
    return " ".join(("ready", *pairs))
