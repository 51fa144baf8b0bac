"""Runs a node on this machine: opens and locks the home, and reads the key and the credentials.

`running_node` serves the node process (`gossipcache.daemon.process`) and programs (`open_node`).
"""

from __future__ import annotations

import errno
import logging
import os
import platform
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

import trio

from gossipcache.auth.credentials import Credentials
from gossipcache.client.arguments import AnyPath, home_of
from gossipcache.client.autostart import read_settings
from gossipcache.client.checkout_cache import CheckoutCache, list_task_ids
from gossipcache.daemon.listeners import ControlServer
from gossipcache.errors import GossipcacheError, NotPermitted, UsageError, from_os_error
from gossipcache.home.directory import Home, RunningNode
from gossipcache.home.settings import Settings, check_exposure
from gossipcache.model.ids import Address, parse_address
from gossipcache.node.node import Node
from gossipcache.protocol.policy import decode_unverified_admission
from gossipcache.protocol.signing import Identity
from gossipcache.system.concurrency import only_error, supervise
from gossipcache.system.real_env import create_real_env
from gossipcache.system.sockets import TrioNetwork

if TYPE_CHECKING:
    from gossipcache.client.async_cache import AsyncCache

_log = logging.getLogger(__name__)

_ADDRESS_ERRORS = frozenset((errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT))

LAG_SAMPLE_INTERVAL_S = 0.5
PRUNE_CHECKOUTS_INTERVAL_S = 60.0
LEAVE_TIMEOUT_S = 2.0
"""How long an ending node tries to say goodbye to its members."""


def prepare_home(home: Home, settings: Settings) -> Credentials | None:
    """Makes or checks the home, and checks the settings. Returns the cluster of the home."""
    home.prepare()
    home.warn_if_store_is_remote()
    cluster = home.read_credentials()
    check_exposure(settings, in_cluster=cluster is not None)
    return cluster


@asynccontextmanager
async def running_node(
    home: Home, settings: Settings, *, networked: bool = True
) -> AsyncIterator[Node]:
    """Runs a node inside the block. At the end the node leaves its cluster in order.

    `networked=False`: without a network port. The caller must hold the lock of the home. The home
    keeps a port that the system picked for the next start.
    """
    credentials, identity = prepare_home(home, settings), Identity(home.ensure_node_seed())
    if credentials is not None:
        admission = decode_unverified_admission(credentials.admission)
        if admission is None or admission.node_id != identity.node_id:
            raise NotPermitted(
                f"{home.cluster_path} admits another key than {home.key_path}",
                "run `gossipcache join CODE` with a new code of `gossipcache cluster invite`",
            )
    config = settings.to_node_config(home.path, host_name=platform.node(), networked=networked)
    if credentials is not None:
        if not config.roles & set(credentials.roles):
            requested, granted = ",".join(config.roles), ",".join(credentials.roles)
            raise NotPermitted(
                f"the cluster has admitted this node as {granted} only, not as {requested}",
                f"give --role {granted}, or join again by a code of `cluster invite --role {requested}`",
            )
        config = replace(config, roles=config.roles & set(credentials.roles))
    if config.listen is not None:
        if settings["forget_members"]:
            home.forget_members()
        if settings.origin("listen") in ("file", "default"):
            config = replace(config, listen=await _reuse_port(home, config.listen))
        if credentials is not None and not config.join:
            config = replace(config, join=tuple(map(parse_address, home.read_seeds())))
    node = Node(create_real_env(), config, identity, credentials)
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(node.run)
        except OSError as error:
            raise _translate_start_error(config.listen, error) from error
        if node.port and not settings["listen"].port:
            try:
                home.write_port(node.port)
            except OSError as error:
                _log.warning("cannot record the port for the next start: %s", error)
        nursery.start_soon(_measure_event_loop_lag, node)
        prune = partial(_prune_checkouts, home, node)
        nursery.start_soon(supervise, node.metrics, "pruning the outputs of get", prune)
        try:
            yield node
        finally:
            with trio.move_on_after(LEAVE_TIMEOUT_S, shield=True):
                await node.leave()
            nursery.cancel_scope.cancel()


async def _measure_event_loop_lag(node: Node) -> None:
    """Measures how late the event loop wakes up."""
    while True:
        due_at = trio.current_time() + LAG_SAMPLE_INTERVAL_S
        await trio.sleep_until(due_at)
        node.metrics.observe("event_loop_lag_seconds", trio.current_time() - due_at)


async def _prune_checkouts(home: Home, node: Node) -> None:
    """Prune the `Cache.get` outputs of the node's own user, who may never call again."""
    while True:
        await trio.sleep(PRUNE_CHECKOUTS_INTERVAL_S)
        for path in (home.checkouts_path, home.checkouts_link_path):
            checkouts = CheckoutCache(path)
            if found := await trio.to_thread.run_sync(checkouts.scan, abandon_on_cancel=True):
                store = await node.look_up(list_task_ids(found))
                await trio.to_thread.run_sync(checkouts.prune, found, store, abandon_on_cancel=True)


async def _reuse_port(home: Home, listen: Address) -> Address:
    """Replace port 0 in `listen` with the port that was picked last time, if that one is free."""
    if listen.port or not (port := home.read_port()):
        return listen
    if await _is_address_in_use(replace(listen, port=port)):
        _log.warning("port %d is in use by another program, so picking a new one", port)
        return listen
    return replace(listen, port=port)


async def _is_address_in_use(address: Address) -> bool:
    """Whether another program listens on `address`."""
    try:
        port = await TrioNetwork().bind(address)
    except OSError as error:
        return error.errno == errno.EADDRINUSE
    await port.aclose()
    return False


def _translate_start_error(listen: Address | None, error: OSError) -> GossipcacheError:
    if isinstance(error, PermissionError) and not error.filename:
        return NotPermitted(f"may not listen on {listen}", "use a port from 1024")
    if error.errno == errno.EADDRNOTAVAIL:
        return UsageError(
            f"cannot listen on {listen} (this machine does not have the address)",
            "give --listen with an address of this machine",
        )
    if error.errno in _ADDRESS_ERRORS or isinstance(error, trio.socket.gaierror):
        return UsageError(
            f"cannot listen on {listen} ({error.strerror or error})",
            "give another --listen; port 0 picks a free one",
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
    """Runs a node inside this program, and gives the cache of this node. The program must run on
    Trio. At the end of the block the node leaves its cluster in order.

    home      The folder of the node. A missing folder is made.
    listen    The address for other nodes, as "10.0.0.1:7101". Without `listen` and `join`, here or
              in `config.toml`, the node opens no port.
    join      Addresses of nodes that know the cluster.
    name      What other nodes call this node. Without it: the name of the machine.
    settings  Keys as in `config.toml`, as {"store.quota_bytes": "10GiB"}. These come before the
              file and the environment.

    Other programs of this user can use the node meanwhile, but not end it. Raises `HomeInUse`,
    `NotPermitted` and `UsageError` as `gossipcache node run` does.
    """
    from gossipcache.client.async_cache import AsyncCache  # the node process needs no client

    node_home = home_of(home)
    flags = {"listen": listen, "join": join, "name": name, **(settings or {})}
    resolved = read_settings(node_home, flags)
    node_home.prepare()
    try:
        with node_home.lock_node():
            with suppress(OSError):  # on a full disk
                node_home.write_running_node(
                    RunningNode(os.getpid(), "embedded", "", resolved.to_json())
                )
            networked = resolved.has_cluster_address
            async with (
                running_node(node_home, resolved, networked=networked) as node,
                trio.open_nursery() as nursery,
            ):
                await nursery.start(
                    ControlServer(node_home, node, _ignore_stop_request).serve, None
                )
                yield AsyncCache(node_home.path, start=False)
                nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        raise only_error(group) from None


def _ignore_stop_request() -> None:
    _log.warning("this node ends with the program that runs it")
