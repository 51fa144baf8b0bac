"""Run a node outside the simulator, using the key and credentials in its home directory.

`running_node` is shared by the daemon (`process`) and by applications that embed a node
(`open_node`).
"""

import errno
import logging
import os
import platform
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial

import trio

from gossipcache.auth.credentials import Credentials
from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.client.checkouts.cache import CheckoutCache, list_task_ids
from gossipcache.client.library.arguments import AnyPath
from gossipcache.daemon.listeners import ControlServer
from gossipcache.dht.records.wal import format_journal_name
from gossipcache.errors import GossipcacheError, NotPermitted, UsageError, from_os_error
from gossipcache.home.autostart_block import block_autostart
from gossipcache.home.config_file import read_settings
from gossipcache.home.default_home import resolve_home
from gossipcache.home.directory import Home
from gossipcache.home.identity import ensure_node_key_seed, read_credentials
from gossipcache.home.node_lock import RunningNode, lock_node, write_running_node
from gossipcache.home.saved_addresses import (
    forget_members,
    read_invite_hosts,
    read_port,
    read_seed_addresses,
    write_invite_hosts,
    write_port,
)
from gossipcache.home.settings import Settings, check_network_settings
from gossipcache.model.config import NodeConfig
from gossipcache.model.ids import Address, parse_address
from gossipcache.node.node import Node
from gossipcache.protocol.policy import decode_unverified_admission
from gossipcache.protocol.signing import Identity
from gossipcache.system.build import compute_build_id
from gossipcache.system.concurrency import supervise, unwrap_single_error
from gossipcache.system.own_user_network import OwnUserNetwork
from gossipcache.system.real_env import create_real_env
from gossipcache.system.sockets import TrioNetwork
lazy from gossipcache.client.library.async_cache import AsyncCache

_log = logging.getLogger(__name__)

_ADDRESS_ERRORS = frozenset((errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT))

LAG_SAMPLE_INTERVAL_S = 0.5
PRUNE_CHECKOUTS_INTERVAL_S = 60.0
LEAVE_TIMEOUT_S = 2.0
"""Time allowed at shutdown for notifying the other members."""


def prepare_home(home: Home, settings: Settings) -> Credentials | None:
    """Create or validate the home directory, check the settings, and return any credentials."""
    home.prepare()
    home.warn_if_store_is_remote()
    credentials = read_credentials(home)
    check_network_settings(settings, in_cluster=credentials is not None)
    return credentials


@asynccontextmanager
async def running_node(
    home: Home, settings: Settings, *, networked: bool = True
) -> AsyncIterator[Node]:
    """Run a node for the duration of the block, and leave the cluster gracefully on exit.

    The caller must hold the home directory's lock. With `networked=False` the node opens no port. A
    port assigned by the OS is saved and reused at the next start.
    """
    credentials, identity = prepare_home(home, settings), Identity(ensure_node_key_seed(home))
    if credentials is not None:
        admission = decode_unverified_admission(credentials.admission)
        if admission is None or admission.node_id != identity.node_id:
            raise NotPermitted(
                f"credentials in {home.credentials_path} do not match the key in {home.key_path}",
                'run "gossipcache cluster invite" on a member, then run the printed command here',
            )
    config = settings.to_node_config(home.path, host_name=platform.node(), networked=networked)
    config = replace(config, build=compute_build_id())
    if credentials is not None and not config.roles & set(credentials.roles):
        requested, granted = ",".join(config.roles), ",".join(credentials.roles)
        raise NotPermitted(
            f"cannot start as {requested}: the cluster admitted this node only as {granted}",
            "pass that as `roles`, or join again with a token from 'gossipcache cluster invite'",
        )
    config = await _apply_saved_addresses(home, settings, config, credentials)
    env = create_real_env()
    if credentials is None:
        env = replace(env, network=OwnUserNetwork())
    node = Node(env, config, identity, credentials)
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(node.run)
        except OSError as error:
            raise _translate_start_error(config.listen, error) from error
        if node.port and not settings["listen"].port:
            try:
                write_port(home, node.port)
            except OSError as error:
                _log.warning("cannot save the port for the next start: %s", error)
        nursery.start_soon(_measure_event_loop_lag, node)
        prune = partial(_prune_checkouts_periodically, home, node)
        nursery.start_soon(supervise, node.metrics, "pruning checkouts", prune)
        try:
            yield node
        finally:
            with trio.move_on_after(LEAVE_TIMEOUT_S, shield=True):
                await node.leave()
            nursery.cancel_scope.cancel()


async def _apply_saved_addresses(
    home: Home, settings: Settings, config: NodeConfig, credentials: Credentials | None
) -> NodeConfig:
    """Add the port and the seeds that `home` remembers, after applying `forget_members`."""
    if settings["forget_members"]:
        forget_members(home)
        # The ring would keep waiting for them. Our own files are replayed into a new one.
        (home.path / format_journal_name(LOOPBACK_CLUSTER.cluster_id)).unlink(missing_ok=True)
    if config.listen is None:
        return config
    if settings.origin("listen") in ("file", "default"):
        config = replace(config, listen=await _reuse_previous_port(home, config.listen))
    if credentials is not None:
        if settings["forget_members"]:
            write_invite_hosts(home, credentials.cluster_id, ())
        seeds = config.join or map(parse_address, read_seed_addresses(home))
        hosts = map(parse_address, read_invite_hosts(home, credentials.cluster_id))
        config = replace(config, join=tuple(dict.fromkeys((*seeds, *hosts))))
    return config


async def _measure_event_loop_lag(node: Node) -> None:
    """Record how late timers fire, as a measure of event loop congestion."""
    while True:
        due_at = trio.current_time() + LAG_SAMPLE_INTERVAL_S
        await trio.sleep_until(due_at)
        node.metrics.event_loop_lag_seconds.observe(trio.current_time() - due_at)


async def _prune_checkouts_periodically(home: Home, node: Node) -> None:
    """Prune the checkouts that `Cache.get` created for the node's own user.

    The node does this because the user may never call `Cache.get` again.
    """
    while True:
        await trio.sleep(PRUNE_CHECKOUTS_INTERVAL_S)
        for path in (home.checkouts_path, home.checkouts_link_path):
            checkouts = CheckoutCache(path)
            found = await trio.to_thread.run_sync(checkouts.scan, abandon_on_cancel=True)
            if found:
                store = await node.services.store_lister.look_up(list_task_ids(found))
                await trio.to_thread.run_sync(checkouts.prune, found, store, abandon_on_cancel=True)


async def _reuse_previous_port(home: Home, listen: Address) -> Address:
    """Replace port 0 in `listen` with the previous run's port, if it is still available."""
    if listen.port:
        return listen
    port = read_port(home)
    if not port:
        return listen
    if await _is_address_in_use(replace(listen, port=port)):
        _log.warning("previous port %d is in use, picking a new one", port)
        return listen
    return replace(listen, port=port)


async def _is_address_in_use(address: Address) -> bool:
    try:
        port = await TrioNetwork().bind(address)
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    await port.aclose()
    return False


def _translate_start_error(listen: Address | None, error: OSError) -> GossipcacheError:
    if isinstance(error, PermissionError) and not error.filename:
        return NotPermitted(
            f"cannot listen on {listen}: permission denied", "use port 1024 or higher"
        )
    if error.errno == errno.EADDRNOTAVAIL:
        return UsageError(
            f"cannot listen on {listen}: not an address of this machine",
            "pass `listen` with one of this machine's addresses",
        )
    if error.errno in _ADDRESS_ERRORS or isinstance(error, trio.socket.gaierror):
        return UsageError(
            f"cannot listen on {listen}: {error.strerror or error}",
            "pass a different `listen` address, or use port 0 to pick a free port",
        )
    return from_os_error(error)


@asynccontextmanager
async def open_node(
    home: AnyPath,
    *,
    listen: str | None = None,
    join: tuple[str, ...] = (),
    name: str | None = None,
    settings: Mapping[str, object] | None = None,
) -> AsyncIterator[AsyncCache]:
    """Run a node inside the current Trio program, and yield a cache connected to it.

    The node leaves its cluster gracefully when the block exits. Other programs of the same user can
    use the node in the meantime, but cannot stop it.

    Args:
        home: The node's home directory. It is created if it does not exist.
        listen: The address for other nodes, such as "10.0.0.1:7101". The node opens no port unless
            `listen` or `join` is set, here or in `config.toml`.
        join: Addresses of existing cluster members.
        name: The node's name. Defaults to the host name.
        settings: Keys from `config.toml`, such as `{"store.quota_bytes": "10GiB"}`. They take
            precedence over the file and the environment.

    Raises:
        HomeInUse: Another node is running in `home`.
        NotPermitted: The credentials do not match the node's key or roles, or the port is
            privileged.
        UsageError: A setting is invalid, or the address is unavailable.
    """
    node_home = resolve_home(None if home is None else os.fspath(home))
    flags = {"listen": listen, "join": join, "name": name, **(settings or {})}
    resolved = read_settings(node_home, flags)
    node_home.prepare()
    try:
        with lock_node(node_home):
            with suppress(OSError):  # The disk may be full.
                write_running_node(
                    node_home,
                    RunningNode(
                        os.getpid(), "embedded", "", resolved.to_json(), compute_build_id()
                    ),
                )
            networked = resolved.has_cluster_address
            if networked:
                block_autostart(node_home, "another program last ran it")
            async with (
                running_node(node_home, resolved, networked=networked) as node,
                trio.open_nursery() as nursery,
            ):
                await nursery.start(ControlServer(node_home, node, _ignore_stop_request).serve)
                yield AsyncCache(node_home.path, start=False)
                nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        raise unwrap_single_error(group) from None


def _ignore_stop_request() -> None:
    _log.warning("stop request ignored: an embedded node stops with its application")
