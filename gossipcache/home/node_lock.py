"""The lock that a running node holds on its home, and the records of who holds it.

The lock decides whether a node runs. `node.json` describes its process, and `node.hosts` lists the
hosts that have ever held the lock.
"""

import errno
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal

from gossipcache.errors import HomeInUse
from gossipcache.home.directory import Home, suggest_moving_home
from gossipcache.home.file_lock import NO_FLOCK_ERRNOS, FileLock
from gossipcache.home.host import ProcessIdentity, get_host_name, identify_process
from gossipcache.home.private_files import read_json_object, write_json_object, write_private_file
from gossipcache.system.os_errors import failed_call, suppress_failed_call
from gossipcache.system.paths import is_present, read_if_present
lazy from gossipcache.system.build import compute_build_id

NODE_LOCK_TIMEOUT_S = 0.2
"""How long a starting node waits for the lock, because `is_locked` also holds it briefly."""
RunMode = Literal["auto", "background", "foreground", "embedded"]
"""How a node was started. `auto`: on demand, by a command. `embedded`: inside another program."""


@dataclass(frozen=True, slots=True)
class RunningNode:
    """The contents of `node.json`, in which a running node describes itself."""

    pid: int
    mode: RunMode
    ready: str = ""
    """The `ready ...` line that the node printed at startup."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The settings at startup, from `Settings.to_json`."""
    build_id: str = ""


def parse_ready_line(ready: str) -> dict[str, str]:
    """Parse the `key=value` fields of a ready line, such as `listen` and `gateway`."""
    fields = re.findall(r' (\w+)=(?:"((?:[^"\\]|\\.)*)"|(\S*))', ready)
    return {name: re.sub(r"\\(.)", r"\1", quoted) or plain for name, quoted, plain in fields}


@contextmanager
def lock_node(home: Home) -> Iterator[None]:
    """Lock the home for the lifetime of a node, or raise `HomeInUse`."""
    with FileLock(home.lock_path, may_lock_directory=True) as lock:
        with suggest_moving_home("lock", home.lock_path):
            is_acquired = lock.acquire(NODE_LOCK_TIMEOUT_S)
        if not is_acquired:
            check_not_used_by_other_host(home)
            running = read_running_node(home)
            holder = f"process {running.pid}" if running else "another process"
            raise HomeInUse(f"{holder} is already running a node in {home.path}")
        # A killed node leaves this file behind, and its pid may have been reused.
        _remove_running_node_file(home)
        with suppress_failed_call():  # The node must start even on a full or read-only disk.
            _record_lock_holder(home, {})
            if not has_run_on_this_host(home):
                hosts = (*_read_hosts(home), get_host_name())
                write_private_file(home.hosts_path, "".join(f"{host}\n" for host in hosts).encode())
        try:
            yield
        finally:
            if lock.is_open:  # A forked child that leaves this block never held the lock.
                _remove_running_node_file(home)


def is_locked(home: Home) -> bool:
    """Return whether a node process currently holds the lock on this directory."""
    if not is_present(home.lock_path):
        return False
    with FileLock(home.lock_path) as lock:
        try:
            return not lock.acquire(0.0, shared=True)  # Shared, so that checks do not collide.
        except failed_call() as error:
            if error.errno not in (*NO_FLOCK_ERRNOS, errno.EPERM):
                raise
            return False  # The file system has no locks, so no node can have started.


def wait_until_unlocked(home: Home, timeout_s: float) -> bool:
    """Wait until the node lock is released, and return False on timeout."""
    deadline = time.monotonic() + timeout_s
    while is_locked(home):
        if time.monotonic() >= deadline:
            return False
        time.sleep(0.02)
    return True


def write_running_node(home: Home, node: RunningNode) -> None:
    """Write `node.json`. The caller must hold `lock_node`."""
    _record_lock_holder(home, asdict(node))


def read_running_node(home: Home) -> RunningNode | None:
    """Read `node.json`, which may describe a node that has since exited."""
    record = _read_running_record(home)
    try:
        return RunningNode(*(record[item.name] for item in fields(RunningNode)))
    except KeyError:
        return None


def find_running_node(home: Home) -> RunningNode | None:
    """Return the description of the node that is running now, if there is one."""
    return read_running_node(home) if is_locked(home) else None


def is_outdated(home: Home) -> bool:
    """Return whether a node of another build is running in `home`."""
    running = find_running_node(home)
    return running is not None and running.build_id != compute_build_id()


def find_lock_holder(home: Home) -> ProcessIdentity | None:
    """Return the process that holds the node lock, even if its node is still starting.

    This believes `node.json`. Check `is_node_process` before acting on the process.
    """
    record = _read_running_record(home)
    if not record.keys() >= set(ProcessIdentity._fields) or not is_locked(home):
        return None
    return ProcessIdentity(*(record[name] for name in ProcessIdentity._fields))


def is_node_process(home: Home, process: ProcessIdentity) -> bool:
    """Return whether the kernel confirms that a local process runs this home's node.

    Whoever can write to the home can name any process in `node.json`, and can move a file that
    it has open to `node.lock`. Root therefore also requires that its user owns both files.
    """
    try:
        lock, record = home.lock_path.lstat(), home.running_path.lstat()
    except FileNotFoundError:
        return False
    if os.geteuid() == 0 and not process.find_uid() == lock.st_uid == record.st_uid:
        return False
    return process.has_file_open(lock)


def find_host_holding_lock(home: Home) -> str | None:
    """Return the name of another host whose node is using this directory, if there is one."""
    holder = find_lock_holder(home)
    if holder is None or holder.is_on_this_host():
        return None
    if holder.host == get_host_name() and os.statvfs(home.path).f_flag & os.ST_RDONLY:
        return None  # The record predates a reboot, and the read-only disk kept it in place.
    return holder.host


def check_not_used_by_other_host(home: Home) -> None:
    """Raise `HomeInUse` if a node on another host is using this directory."""
    host = find_host_holding_lock(home)
    if host is not None:
        raise HomeInUse(
            f"the home directory {home.path} is in use by a node on host {host}",
            f"run the command on {host}, or use `home` to choose a different directory",
        )


def check_node_can_be_stopped(home: Home) -> None:
    """Raise `HomeInUse` if the node runs on another host, or inside a program."""
    check_not_used_by_other_host(home)
    running = find_running_node(home)
    if running is not None and running.mode == "embedded":
        raise HomeInUse(
            f"the node in {home.path} is embedded in another program (pid {running.pid})",
            "stop that program, or pass a different `home`",
        )


def has_run_on_this_host(home: Home) -> bool:
    """Return whether a node on this host has ever used this directory."""
    return get_host_name() in _read_hosts(home)


def _read_hosts(home: Home) -> list[str]:
    return read_if_present(home.hosts_path).decode(errors="replace").split()


def _record_lock_holder(home: Home, details: dict[str, Any]) -> None:
    record = identify_process(os.getpid())._asdict() | details
    write_json_object(home.running_path, record)


def _read_running_record(home: Home) -> dict[str, Any]:
    with suppress_failed_call():  # The lock decides whether a node runs. This only describes it.
        return read_json_object(home.running_path)
    return {}


def _remove_running_node_file(home: Home) -> None:
    with suppress_failed_call():  # The disk may be read-only.
        home.running_path.unlink(missing_ok=True)
