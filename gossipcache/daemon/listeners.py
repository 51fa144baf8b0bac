"""The daemon's HTTP listeners: the control API (on Unix sockets), the gateway and metrics."""

import os
import resource
import socket
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import MappingProxyType

import trio

from gossipcache.daemon.api import ControlApi
from gossipcache.daemon.token_file import TokenFile
from gossipcache.errors import NotFound, UsageError
from gossipcache.home.directory import Home, short_socket_path, suggest_moving_home
from gossipcache.httpd.cross_site import check_host, check_same_origin
from gossipcache.httpd.exchange import Exchange
from gossipcache.httpd.server import HttpServer
from gossipcache.model.ids import Address
from gossipcache.node.node import Node
from gossipcache.requests import Role
from gossipcache.system.concurrency import supervise
from gossipcache.system.text import read_typed_text
lazy from gossipcache.daemon.console import Console
lazy from gossipcache.gateway.server import Gateway

LISTEN_BACKLOG = 1024
PRIVATE_SOCKET_MODE = 0o600
SHARED_SOCKET_MODE = 0o660
MAX_LOCAL_CONNECTIONS = 1024
MAX_GATEWAY_CONNECTIONS = 512
SHARED_SOCKET_LIMIT_DIVISOR = 4
"""One user of the shared socket may use at most 1/N of the local connection limit."""
METRICS_PORT_PATHS = {("metrics",), ("health",)}
"""The paths served on the `--metrics` address."""
FIRST_REQUEST_GRACE_S = 30.0
"""An auto-started node waits at least this long for its first request before it counts as idle."""
STALE_SOCKET_PROBE_TIMEOUT_S = 1.0
LATE_REQUEST_GRACE_S = 0.5
"""How long a client may take between connecting and sending its request."""


class ControlServer:
    """The server for a node's control API.

    See `NodeStatus` for the meaning of `low_limits`.
    """

    def __init__(
        self,
        home: Home,
        node: Node,
        stop: Callable[[], None],
        low_limits: Mapping[str, int] = MappingProxyType({}),
    ) -> None:
        self._home = home
        self._metrics = node.services.metrics
        self.api = ControlApi(node, home, stop, low_limits)

    async def serve(
        self,
        shared: Path | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve the control API until cancelled. The caller must hold the home directory's lock.

        `shared` is the path of a second socket, which is open to the group that owns its
        directory and grants no administration. Raises `UsageError` if `shared` cannot be bound.
        """
        try:
            async with trio.open_nursery() as nursery:
                await self.api.snapshots.restore()
                nursery.start_soon(
                    supervise, self._metrics, "snapshot loop", self.api.snapshots.run
                )
                max_connections = _limit_connections(MAX_LOCAL_CONNECTIONS)
                if shared is not None:
                    max_per_user = max(1, max_connections // SHARED_SOCKET_LIMIT_DIVISOR)
                    await self._start_unix_server(
                        nursery, _listen_on_shared_socket(shared), "user", max_per_user
                    )
                path = self._home.prepare_control_path()
                with suggest_moving_home("create the socket", path):
                    private = _listen_unix(path, PRIVATE_SOCKET_MODE)
                await self._start_unix_server(nursery, private, "admin", max_connections)
                task_status.started()
        finally:
            # Leave the shared socket in place, so that `autostart` waits for the node to restart.
            with suppress(OSError):  # The disk may have become read-only.
                self._home.control_path.unlink(missing_ok=True)

    async def _start_unix_server(
        self, nursery: trio.Nursery, listener: trio.SocketListener, role: Role, max_connections: int
    ) -> None:
        """Start serving a Unix socket, allowing each user up to `max_connections` connections."""
        handle = partial(self.api.handle, role=role)
        server = HttpServer(handle, self.api.send_error, max_connections)
        await nursery.start(partial(server.serve, listener, is_unix_socket=True))

    async def wait_idle(self, idle_s: float) -> None:
        """Wait until no request has been active, and no snapshot open, for `idle_s` seconds."""
        with trio.move_on_after(FIRST_REQUEST_GRACE_S):
            await self.api.request_received.wait()
        while True:
            if self.api.active_requests or self.api.snapshots.has_tables:
                self.api.last_request_at = trio.current_time()
            deadline = self.api.last_request_at + idle_s
            if trio.current_time() >= deadline:
                return
            await trio.sleep_until(deadline)

    async def remove_socket_if_idle(self) -> bool:
        """Remove the control socket before an idle shutdown, and return whether to shut down.

        Once the socket is gone, new commands start another node. A client that has already
        connected gets `LATE_REQUEST_GRACE_S` to send its request. If it does, the socket is
        restored and the result is False.
        """
        path, request_received = self._home.control_path, trio.Event()
        hidden = path.with_name(f"{path.name}.old")
        self.api.request_received = request_received
        with suppress(OSError):
            path.replace(hidden)
        try:
            with trio.move_on_after(LATE_REQUEST_GRACE_S):
                await request_received.wait()
        finally:
            with suppress(OSError):
                if request_received.is_set():
                    hidden.replace(path)
                else:
                    hidden.unlink()
        return not request_received.is_set()

    async def serve_metrics(
        self, address: Address, *, task_status: trio.TaskStatus[Address]
    ) -> None:
        """Serve `/metrics` and `/health` without authentication until cancelled.

        Reports the bound address through `task_status`. Raises `UsageError` if it cannot listen.
        """
        listener, address = await _listen_tcp(address, "--metrics")

        async def handle(exchange: Exchange) -> None:
            if address.is_loopback:  # On other addresses, Prometheus may use any host name.
                check_host(exchange.request, address)
            check_same_origin(exchange.request, allow_links=True)
            if exchange.request.path not in METRICS_PORT_PATHS:
                raise NotFound("no such path on the metrics port", "use /metrics or /health")
            await self.api.handle(exchange, "user")

        async with trio.open_nursery() as nursery:
            server = HttpServer(handle, self.api.send_error)
            await nursery.start(partial(server.serve, listener, is_unix_socket=False))
            task_status.started(address)


def _limit_connections(wanted: int) -> int:
    """Lower a limit on connections, so that it leaves most descriptors for files and peers."""
    open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if open_files == resource.RLIM_INFINITY:
        return wanted
    return max(1, min(wanted, open_files // 4))


def _listen_on_shared_socket(path: Path) -> trio.SocketListener:
    """Listen on a Unix socket owned by the parent directory's group, replacing a stale one."""
    try:
        if path.is_socket():
            with suppress(ConnectionRefusedError), socket.socket(socket.AF_UNIX) as probe:
                probe.settimeout(STALE_SOCKET_PROBE_TIMEOUT_S)  # The other node may be hung.
                with short_socket_path(path) as name:
                    probe.connect(name)
                raise UsageError(
                    f"cannot listen on {path}: another node is using it",
                    "stop that node, or pass a different `shared_socket`",
                )
            path.unlink()
        listener = _listen_unix(path, SHARED_SOCKET_MODE)
        with suppress(PermissionError):  # The node's user is not in that group.
            os.chown(path, -1, path.parent.stat().st_gid)
    except OSError as error:
        raise UsageError(
            f"cannot listen on {path}: {error.strerror}",
            f"create {path.parent}, owned by the node's user and the group that may use the node",
        ) from error
    return listener


def _listen_unix(path: Path, mode: int) -> trio.SocketListener:
    sock = socket.socket(socket.AF_UNIX)
    try:
        with short_socket_path(path) as name:
            sock.bind(name)
        os.chmod(path, mode)
        sock.listen(LISTEN_BACKLOG)
    except BaseException:
        sock.close()
        raise
    return trio.SocketListener(trio.socket.from_stdlib_socket(sock))


async def serve_gateway(
    node: Node,
    api: ControlApi,
    shared: Path | None = None,
    *,
    task_status: trio.TaskStatus[Address],
) -> None:
    """Serve the gateway and the web console until cancelled.

    `shared` is the path of the shared socket, whose users may read without a token. Reports the
    bound address through `task_status`. Raises `UsageError` if the address, the token file or the
    certificate is unusable.
    """
    config = node.config.gateway
    assert config.listen is not None
    load_tokens = None if config.tokens is None else TokenFile(config.tokens).load
    tls = load_tls_context(config.cert, config.key)
    listener, address = await _listen_tcp(config.listen, "--gateway")
    console = {"ui": partial(Console, api)}
    gateway = Gateway(node, address, load_tokens, console, shared)
    async with trio.open_nursery() as nursery:
        await nursery.start(gateway.run)
        max_connections = _limit_connections(MAX_GATEWAY_CONNECTIONS)
        server = HttpServer(gateway.handle_request, gateway.send_error, max_connections, tls)
        await nursery.start(partial(server.serve, listener, is_unix_socket=False))
        task_status.started(address)


def load_tls_context(cert: str | None, key: str | None) -> ssl.SSLContext | None:
    """Build a server TLS context, or return None if no certificate is set. Raises `UsageError`."""
    if cert is None:
        if key is not None:
            raise UsageError(
                "cannot use the gateway's key: it has no certificate",
                "run 'gossipcache config set gateway.cert FILE'",
            )
        return None
    for path in (cert, key or cert):
        try:
            read_typed_text(Path(path))  # The errors of `load_cert_chain` do not name the file.
        except OSError as error:
            raise UsageError(
                f"cannot read {path}: {error.strerror}",
                "check that the file exists and that the node's user can read it",
            ) from error
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(cert, key, password="")  # Never prompt for a password.
    except ssl.SSLError as error:
        cause = (error.reason or "unreadable").lower().replace("_", " ")
        raise UsageError(
            f"cannot load certificate {cert} with private key {key or cert}: {cause}",
            "use PEM files and an unencrypted private key",
        ) from error
    return context


async def _listen_tcp(address: Address, flag: str) -> tuple[trio.SocketListener, Address]:
    try:
        listener, *others = await trio.open_tcp_listeners(address.port, host=address.host)
    except OSError as error:
        raise UsageError(
            f"cannot listen on {address} for HTTP: {error.strerror}",
            f"pass a different {flag} address",
        ) from error
    for other in others:
        await other.aclose()
    return listener, Address(address.host, int(listener.socket.getsockname()[1]))
