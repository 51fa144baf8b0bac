"""Serves the control API on the Unix socket of the home, and on a TCP address if the user asks for
it. Serves the gateway and the metrics on other ones."""

from __future__ import annotations

import hmac
import os
import resource
import socket
import ssl
import stat
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import MappingProxyType

import trio

from gossipcache.daemon.api import ControlApi
from gossipcache.errors import NotPermitted, TaskNotFound, UsageError
from gossipcache.gateway.auth import Right, check_token_length, has_credentials, read_tokens
from gossipcache.home.directory import Home, short_socket_path
from gossipcache.httpd.cross_site import check_host, check_same_origin
from gossipcache.httpd.exchange import Exchange, HttpRequest
from gossipcache.httpd.server import HttpServer
from gossipcache.model.config import GatewayConfig
from gossipcache.model.ids import Address
from gossipcache.node.audit import current_user
from gossipcache.node.node import Node

LISTEN_BACKLOG = 1024
PRIVATE_SOCKET_MODE = 0o600
SHARED_SOCKET_MODE = 0o660
MAX_LOCAL_CONNECTIONS = 1024
SHARED_SOCKET_LIMIT_DIVISOR = 4
"""Each user of the shared socket may have this part of `MAX_LOCAL_CONNECTIONS`."""
PUBLIC_PATHS = {("metrics",), ("health",)}
"""What `--metrics` serves."""
FIRST_REQUEST_WAIT_S = 30.0
"""A lone node waits at least this long for its first request."""
PROBE_TIMEOUT_S = 1.0
LATE_REQUEST_GRACE_S = 0.5
"""How long a command may take from its connection to its request."""


@dataclass(frozen=True, slots=True)
class TcpEndpoint:
    """The TCP address of the control API, and its token."""

    address: Address
    token: str


class ControlServer:
    """Serves a node's control API until cancelled. `low_limits`: see `NodeStatus`."""

    def __init__(
        self,
        home: Home,
        node: Node,
        stop: Callable[[], None],
        low_limits: Mapping[str, int] = MappingProxyType({}),
    ) -> None:
        self._home = home
        self.api = ControlApi(node, stop, low_limits)
        self.http_address: Address | None = None

    async def serve(
        self,
        http: TcpEndpoint | None,
        shared: Path | None = None,
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Listens; the node must hold the home's lock. `shared`: a second socket, for the users in
        the group of its folder. Raises `UsageError` if `http` or `shared` cannot be had."""
        try:
            async with trio.open_nursery() as nursery:
                if http is not None:
                    await self._start_tcp(nursery, http)
                max_connections = _max_local_connections()
                if shared is not None:
                    max_per_user = max(1, max_connections // SHARED_SOCKET_LIMIT_DIVISOR)
                    await self._start_unix(nursery, _listen_shared(shared), max_per_user)
                private = _listen_unix(self._home.prepare_control_path(), PRIVATE_SOCKET_MODE)
                await self._start_unix(nursery, private, max_connections)
                task_status.started()
        finally:
            # The shared socket stays, so that clients wait for the next start (`launch`).
            with suppress(OSError):  # the disk may be read-only by now
                self._home.control_path.unlink(missing_ok=True)

    async def _start_unix(
        self, nursery: trio.Nursery, listener: trio.SocketListener, max_connections: int
    ) -> None:
        """Serves a socket. `max_connections`: for each user."""
        server = HttpServer(self.api.handle, self.api.send_error, max_connections)
        await nursery.start(partial(server.serve, listener, is_unix_socket=True))

    async def wait_idle(self, idle_s: float) -> None:
        """Returns when no request has run for `idle_s` seconds."""
        with trio.move_on_after(FIRST_REQUEST_WAIT_S):
            await self.api.request_received.wait()
        while True:
            if self.api.active_requests:
                self.api.last_request_at = trio.current_time()
            deadline = self.api.last_request_at + idle_s
            if trio.current_time() >= deadline:
                return
            await trio.sleep_until(deadline)

    async def try_retire_socket(self) -> bool:
        """Hides the socket, so that new commands start another node. Waits for commands that had
        found the socket before: if one of them calls, shows the socket again and returns False."""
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
        """Serves the metrics and `/health` until cancelled, to everybody who can reach `address`.
        Started with the address. Raises `UsageError` if `address` cannot be had."""
        listener, address = await _listen_tcp(address, "--metrics")

        async def handle(exchange: Exchange) -> None:
            if address.is_loopback:  # Elsewhere, Prometheus may use any name of this machine.
                check_host(exchange.request, address)
            check_same_origin(exchange.request, allow_links=True)
            if exchange.request.path not in PUBLIC_PATHS:
                raise TaskNotFound(
                    "only /metrics and /health are here", "see docs/reference/metrics.md"
                )
            await self.api.handle(exchange)

        async with trio.open_nursery() as nursery:
            server = HttpServer(handle, self.api.send_error)
            await nursery.start(partial(server.serve, listener, is_unix_socket=False))
            task_status.started(address)

    async def _start_tcp(self, nursery: trio.Nursery, http: TcpEndpoint) -> None:
        check_token_length(http.token, str(self._home.token_path))
        listener, address = await _listen_tcp(http.address, "--http")
        self.http_address = address
        guard = TcpRequestGuard(http.token, address)

        async def handle(exchange: Exchange) -> None:
            request = exchange.request
            if request.path == ("health",):  # It needs no token, so it must not take a slot.
                guard.check(request)
            else:
                await exchange.authenticate(
                    partial(guard.check, request), has_credentials=has_credentials(request)
                )
            current_user.set("http")
            await self.api.handle(exchange)

        server = HttpServer(handle, self.api.send_error)
        await nursery.start(partial(server.serve, listener, is_unix_socket=False))


def _max_local_connections() -> int:
    """Leaves most descriptors for files and other nodes."""
    open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if open_files == resource.RLIM_INFINITY:
        return MAX_LOCAL_CONNECTIONS
    return max(1, min(MAX_LOCAL_CONNECTIONS, open_files // 4))


def _listen_shared(path: Path) -> trio.SocketListener:
    """Listens for the users in the group of the folder of `path`. Replaces the socket that an
    earlier node has left."""
    try:
        if path.is_socket():
            with suppress(ConnectionRefusedError), socket.socket(socket.AF_UNIX) as probe:
                probe.settimeout(PROBE_TIMEOUT_S)  # That node may hang.
                with short_socket_path(path) as name:
                    probe.connect(name)
                raise UsageError(
                    f"another node serves its users at {path}",
                    "end that node first, or give another --shared-socket",
                )
            path.unlink()
        listener = _listen_unix(path, SHARED_SOCKET_MODE)
        with suppress(PermissionError):  # This user is not in the group.
            os.chown(path, -1, path.parent.stat().st_gid)
    except OSError as error:
        raise UsageError(
            f"cannot listen on {path} ({error.strerror})",
            "make its folder first, for the node's user and the group that may use the node",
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
    config: GatewayConfig,
    is_multi_user: bool,
    *,
    task_status: trio.TaskStatus[Address],
) -> None:
    """Serves foreign tools and the console until cancelled. Started with the address. `is_shared`:
    see `Console`. Raises `UsageError` if the address, the tokens or the certificate are not right.
    """
    # Most nodes have no gateway, and start faster without these modules.
    from gossipcache.daemon.console import Console
    from gossipcache.gateway.server import Gateway

    assert config.listen is not None
    current_user.set("gateway")
    tokens = None if config.tokens is None else _load_tokens(config.tokens)
    tls = load_tls_context(config.cert, config.key)
    listener, address = await _listen_tcp(config.listen, "--gateway")
    console = {"ui": partial(Console, api, is_multi_user)}
    gateway = Gateway(node, address, tokens, config.copies, console)
    async with trio.open_nursery() as nursery:
        await nursery.start(gateway.run)
        server = HttpServer(gateway.answer, gateway.fail, tls=tls)
        await nursery.start(partial(server.serve, listener, is_unix_socket=False))
        task_status.started(address)


def _load_tokens(path: str) -> tuple[tuple[Right, str], ...]:
    try:
        with open(path) as file:
            mode, text = os.fstat(file.fileno()).st_mode, file.read()
    except (OSError, UnicodeDecodeError) as error:
        cause = error.strerror if isinstance(error, OSError) else "it is no text"
        raise UsageError(
            f"cannot read the tokens in {path} ({cause})",
            "write lines such as `write TOKEN` into it",
        ) from error
    # The group may have access, because Kubernetes shares a secret with a pod through its fsGroup.
    if mode & (stat.S_IROTH | stat.S_IWOTH):
        raise UsageError(
            f"cannot use the tokens in {path}: every user has access to the file"
            f" (mode {stat.S_IMODE(mode):o})",
            f"run `chmod 600 {path}`; a Kubernetes secret needs defaultMode 0440",
        )
    return read_tokens(text, path)


def load_tls_context(cert: str | None, key: str | None) -> ssl.SSLContext | None:
    """What TLS needs to serve with the certificate in these files. None: there is none. Raises
    `UsageError`."""
    if cert is None:
        if key is not None:
            raise UsageError("--gateway-key needs the certificate too", "give --gateway-cert FILE")
        return None
    for path in (cert, key or cert):
        try:
            Path(path).read_bytes()  # The errors of `load_cert_chain` do not name the file.
        except OSError as error:
            raise UsageError(
                f"cannot read {path} ({error.strerror})",
                "check the path; the node's user must be allowed to read the file",
            ) from error
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(cert, key, password="")  # "": never ask at the terminal
    except ssl.SSLError as error:
        cause = (error.reason or "cannot be read").lower().replace("_", " ")
        raise UsageError(
            f"{cert} and {key or cert} are not a certificate and its private key ({cause})",
            "give both in PEM, and the key without a password",
        ) from error
    return context


async def _listen_tcp(address: Address, flag: str) -> tuple[trio.SocketListener, Address]:
    try:
        listener, *others = await trio.open_tcp_listeners(address.port, host=address.host)
    except OSError as error:
        raise UsageError(
            f"cannot listen on {address} for HTTP ({error.strerror})", f"give another {flag}"
        ) from error
    for other in others:
        await other.aclose()
    return listener, Address(address.host, int(listener.socket.getsockname()[1]))


class TcpRequestGuard:
    """Checks requests that came over TCP at `address`: their token, Host and Origin (against DNS
    rebinding)."""

    def __init__(self, token: str, address: Address) -> None:
        self._token = token.encode()
        self._address = address

    def check(self, request: HttpRequest) -> None:
        """Raises `NotPermitted` unless the request may be served."""
        check_host(request, self._address)
        check_same_origin(request)
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        token_matches = hmac.compare_digest(token.strip().encode(), self._token)
        if request.path != ("health",) and not (scheme.lower() == "bearer" and token_matches):
            raise NotPermitted(
                "the request carries no valid token",
                "send `Authorization: Bearer TOKEN`; the token is in HOME/http.token",
            )
