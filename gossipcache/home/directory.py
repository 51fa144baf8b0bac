"""The home folder of a node: files, access rights, and the running process.

Standard library only, since the command line uses it before any node runs.
"""

from __future__ import annotations

import errno
import fcntl
import json
import math
import os
import re
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields
from functools import cache
from pathlib import Path
from typing import Any, Literal

from gossipcache.auth.credentials import (
    CREDENTIALS_FILE_NAME,
    Credentials,
    decode_credentials,
    encode_credentials,
)
from gossipcache.errors import (
    HomeInUse,
    IntegrityError,
    NoSpace,
    NotPermitted,
    TimedOut,
    UnsupportedVersion,
    UsageError,
    from_os_error,
)
from gossipcache.home.host import (
    ProcessIdentity,
    get_host_name,
    identify_process,
    is_on_network_file_system,
)
from gossipcache.system.fork_safety import close_in_children, fork_lock

HOME_VERSION = 1
SEED_BYTES = 32
CONTROL_SOCKET = "control.sock"
SYSTEM_SOCKET = Path("/run/gossipcache/control.sock")
"""The socket of the node that serves all users of this machine; see docs/how-to/system-wide-node.md."""
MAX_SOCKET_PATH_BYTES = 100
_PER_HOST_PREFIX = "host-"
NODE_LOCK_TIMEOUT_S = 0.2
"""A look at who holds a home takes its lock for a moment. A starting node waits for that."""
COMMAND_LOCK_TIMEOUT_S = 60.0
"""A start takes up to 30 s. This is enough for two."""

NOBODY_UID = 65534
"""The owner of files whose user does not exist in this container."""
EMPTY_VOLUME_ENTRIES = frozenset(
    ("lost+found", ".snapshot", ".snapshots", ".Trash-0", ".Trash-1000")
)
"""Names that file systems and their servers put into empty volumes."""

RunMode = Literal["auto", "background", "foreground", "embedded"]
"""`auto`: a command started the node. `embedded`: it runs inside a program."""


@dataclass(frozen=True, slots=True)
class RunningNode:
    """The file `node.json`, which a running node keeps in the home folder."""

    pid: int
    mode: RunMode
    ready: str = ""
    """Its ready line."""
    settings: dict[str, Any] = field(default_factory=dict)
    """The settings that it started with; see `Settings.to_json`."""
    limits: dict[str, int] = field(default_factory=dict)
    """The result of `inherited.lasting_limits` in its process."""


def parse_ready_line(ready: str) -> dict[str, str]:
    """What a ready line says of a node, such as the address for `listen` and for `gateway`."""
    fields = re.findall(r' (\w+)=(?:"((?:[^"\\]|\\.)*)"|(\S*))', ready)
    return {name: re.sub(r"\\(.)", r"\1", quoted) or plain for name, quoted, plain in fields}


class Home:
    """The home folder of one node. It is made by `prepare`."""

    def __init__(self, path: Path, *, is_default: bool = False) -> None:
        self.path = Path(absolute_path(str(path)))
        self.is_default = is_default
        """Whether the user has named no home. While no node runs here, clients then call the node
        of the machine."""
        self.config_path = self.path / "config.toml"
        self.key_path = self.path / "node.key"
        self.cluster_path = self.path / CREDENTIALS_FILE_NAME
        self.log_path = self.path / "node.log"
        self.token_path = self.path / "http.token"
        self.checkouts_path = self.path / "files"
        self.checkouts_link_path = self.path / "files.link"
        """A symlink to the outputs of `Cache.get` if they are elsewhere, for the node to prune."""
        self.members_path = self.path / "members.json"
        """The members of the last run; see `gossipcache.dht.membership.snapshot`."""
        self._port_path = self.path / "node.port"
        self._seeds_path = self.path / "node.seeds"
        self._config_lock_path = self.path / "config.lock"
        self._hosts_path = self.path / "node.hosts"
        self._version_path = self.path / "version"
        self._lock_path = self.path / "node.lock"
        self._start_lock_path = self.path / "start.lock"
        self._cluster_lock_path = self.path / "cluster.lock"
        self._running_path = self.path / "node.json"

    @property
    def is_per_host(self) -> bool:
        """Whether this is the default home of one of several hosts that share `$HOME`."""
        return self.is_default and self.path.name == _per_host_home_name()

    @property
    def control_path(self) -> Path:
        """The socket of the node. If the home is on a read-only disk, the socket is among the
        temporary files, unless another user took that place."""
        with suppress(FileNotFoundError, NotPermitted):
            if (fallback := self._fallback_control_path()).exists():
                return fallback
        return self.path / CONTROL_SOCKET

    def prepare_control_path(self) -> Path:
        """Where a starting node makes its socket. Removes the socket of an earlier node."""
        default = self.path / CONTROL_SOCKET
        if not os.statvfs(self.path).f_flag & os.ST_RDONLY:
            self.control_path.unlink(missing_ok=True)
            default.unlink(missing_ok=True)
            return default
        make_private_directories(self._fallback_control_path().parent)
        # Only now no other user can make this folder any more.
        fallback = self._fallback_control_path()
        fallback.unlink(missing_ok=True)
        return fallback

    def _fallback_control_path(self) -> Path:
        status = self.path.stat()
        directory = _require_owned(f"{_user_temp_path()}-sockets")
        return Path(directory, f"{status.st_dev:x}-{status.st_ino:x}")

    def prepare(self) -> None:
        """Makes the folder (0700) and its version file, or checks them.

        Raises `NotPermitted` if the folder belongs to another user or has another purpose,
        `NoSpace`, `UnsupportedVersion` if a newer program made it, `UsageError` if it is not a
        folder.
        """
        if self.is_per_host and not self.path.exists():
            warn_once(f"creating the home {self.path} for this host, as other hosts share $HOME")
        try:
            make_private_directories(self.path)
        except (FileExistsError, NotADirectoryError) as error:
            raise UsageError(f"{self.path} is not a folder", "give another --home") from error
        except OSError as error:
            if isinstance(typed := from_os_error(error), NoSpace):
                raise typed from error
            raise NotPermitted(
                f"cannot make the home folder {self.path} ({error.strerror})", "give another --home"
            ) from error
        self._check_owner()
        self.check_version()
        if not self._version_path.exists():
            self._write_version()

    def _write_version(self) -> None:
        try:
            write_private(self._version_path, f"{HOME_VERSION}\n".encode())
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
            raise NotPermitted(
                f"the home {self.path} is read-only, and a new node has to write to it",
                "give a --home that can be written; config.toml alone may be read-only in it",
            ) from error

    def check_version(self) -> None:
        """Raises `UnsupportedVersion` if the home was made by a newer program."""
        try:
            text = self._version_path.read_text().strip()
        except FileNotFoundError:
            return
        if not text.isdigit() or int(text) > HOME_VERSION:
            raise UnsupportedVersion(
                f"the home {self.path} has format version {text!r},"
                f" this program knows up to {HOME_VERSION}"
            )

    def _check_owner(self) -> None:
        """Checks the owner, and closes the folder to other users if that is possible."""
        status = self.path.stat()
        if not stat.S_ISDIR(status.st_mode):
            raise UsageError(f"{self.path} is not a folder", "give another --home")
        if not self._is_usable(status):
            raise NotPermitted(
                f"the home {self.path} belongs to another user",
                "give a --home of your own, or run the command as that user",
            )
        if not status.st_mode & 0o077:
            return
        self._check_looks_like_home()
        with suppress(OSError):
            os.chmod(self.path, 0o700)
        if self.path.stat().st_mode & 0o077:
            warn_once(f"other users may open the home {self.path}: its mode cannot be changed")

    def _is_usable(self, directory: os.stat_result) -> bool:
        """Whether this user may run a node here.

        A container's volume often belongs to root or to an earlier container's user, but its group
        or mode lets this user in. Root may use any new folder, but not the home of another user:
        this user could no longer use it.
        """
        uid = os.geteuid()
        if directory.st_uid == uid:
            return True
        if uid == 0:
            with suppress(FileNotFoundError):
                return self._version_path.stat().st_uid == 0
            return True
        is_group_writable = directory.st_mode & 0o020 and directory.st_gid in (
            os.getegid(),
            *os.getgroups(),
        )
        if self.path.parent.stat().st_mode & stat.S_ISVTX:
            is_group_writable = False  # in /tmp any user of the group can make such a folder
        is_provided = is_group_writable or directory.st_uid in (0, NOBODY_UID)
        return bool(is_provided) and os.access(self.path, os.W_OK | os.X_OK)

    def _check_looks_like_home(self) -> None:
        """Raises `NotPermitted` for a folder with unknown files that other users can open."""
        names = set(os.listdir(self.path)) - EMPTY_VOLUME_ENTRIES
        files = [path for path in vars(self).values() if isinstance(path, Path)]
        expected = {path.name for path in files if path != self.path}
        if names and not names & {"store", *expected}:
            raise NotPermitted(
                f"others can open {self.path}, and it is not a home of gossipcache",
                "give a --home that is empty or new",
            )

    def ensure_node_seed(self) -> bytes:
        """The secret half of the node's key (32 bytes). The first call makes it.

        Raises `NotPermitted` if other users can read the key, `IntegrityError` for a damaged one.
        """
        if not self.key_path.exists():
            write_private(self.key_path, os.urandom(SEED_BYTES).hex().encode() + b"\n")
        return read_seed(
            self.key_path, "put it back from a backup, or remove it to become a new node"
        )

    def read_credentials(self) -> Credentials | None:
        """The credentials of this node in the cluster, or None."""
        if not self.cluster_path.exists():
            return None
        return decode_credentials(read_private(self.cluster_path), str(self.cluster_path))

    def write_credentials(self, credentials: Credentials) -> None:
        """Stores `credentials` (0600). The next start uses them. A node that was in no cluster
        forgets the known nodes on loopback."""
        is_new = not self.cluster_path.exists()
        write_private(self.cluster_path, encode_credentials(credentials))
        if is_new:
            self.forget_members()

    def forget_members(self) -> None:
        """Remove the addresses at which the next start would look for the cluster."""
        self.members_path.unlink(missing_ok=True)
        self._seeds_path.unlink(missing_ok=True)

    def ensure_http_token(self) -> str:
        """The token for the HTTP port on TCP. The first call makes it."""
        if not self.token_path.exists():
            write_private(self.token_path, os.urandom(32).hex().encode())
        return read_private(self.token_path).decode().strip()

    def read_port(self) -> int:
        """Return the port that the system last picked for the node, or 0."""
        port = _read_json_object(self._port_path).get("port")
        return port if isinstance(port, int) and 0 < port < 2**16 else 0

    def write_port(self, port: int) -> None:
        """Record the port that the system picked, since other members remember it."""
        if port != self.read_port():
            write_private(self._port_path, json.dumps({"port": port}).encode())

    def read_seeds(self) -> list[str]:
        """Return the addresses received on joining, unless the node has met members since."""
        return (
            [] if self.has_saved_members() else _read_json_object(self._seeds_path).get("seeds", [])
        )

    def write_seeds(self, seeds: list[str]) -> None:
        """Record the addresses of members that a scheduler sent when this node joined."""
        write_private(self._seeds_path, json.dumps({"seeds": seeds}).encode())

    def has_saved_members(self) -> bool:
        """Whether the next start can call members of the last run."""
        return bool(_read_json_object(self.members_path).get("members"))

    @contextmanager
    def lock_node(self) -> Iterator[None]:
        """Locks the home for one node process. Raises `HomeInUse`."""
        with FileLock(self._lock_path) as lock:
            if not lock.acquire(NODE_LOCK_TIMEOUT_S):
                self.check_host()
                running = self.read_running_node()
                holder = f"process {running.pid}" if running else "another process"
                raise HomeInUse(f"{holder} runs a node on {self.path}")
            self._remove_running_file()  # A killed node has left it. Another process may have its id.
            with suppress(OSError):  # A node also runs on a full or read-only disk.
                self._record_lock_holder({})
                if not self.has_run_on_this_host():
                    hosts = (*self._read_hosts(), get_host_name())
                    write_private(self._hosts_path, "".join(f"{host}\n" for host in hosts).encode())
            try:
                yield
            finally:
                if lock.is_open:  # a forked child that leaves this block never held the home
                    self._remove_running_file()

    def _remove_running_file(self) -> None:
        with suppress(OSError):  # on a read-only disk
            self._running_path.unlink(missing_ok=True)

    @contextmanager
    def lock_startup(self) -> Iterator[None]:
        """Locks the start of a node, so that two commands do not start two. Raises `TimedOut` if
        another process holds this lock for too long."""
        with FileLock(self._start_lock_path) as lock:
            if not lock.acquire(COMMAND_LOCK_TIMEOUT_S):
                raise TimedOut(
                    f"another process has been starting a node on {self.path}"
                    f" for {COMMAND_LOCK_TIMEOUT_S:.0f} s",
                    f"look at {self.log_path}, or give another --home",
                )
            yield

    def is_locked(self) -> bool:
        """Whether a node process uses this home now."""
        if not self._lock_path.exists():
            return False
        with FileLock(self._lock_path) as lock:
            return not lock.acquire(0.0, shared=True)  # Others may look at the same moment.

    def wait_until_unlocked(self, timeout_s: float) -> bool:
        """Waits until no process uses the home. Returns False if one still does after
        `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while self.is_locked():
            if time.monotonic() >= deadline:
                return False
            time.sleep(0.02)
        return True

    @contextmanager
    def lock_enrollment(self) -> Iterator[None]:
        """Locks the cluster of this home, so that of two commands one does not remove or replace
        what the other one has made. Raises `TimedOut` as `starting` does."""
        with FileLock(self._cluster_lock_path) as lock:
            if not lock.acquire(COMMAND_LOCK_TIMEOUT_S):
                raise TimedOut(
                    f"another command has been putting the node on {self.path} into a cluster"
                    f" for {COMMAND_LOCK_TIMEOUT_S:.0f} s",
                    "wait for its end, and run this one again",
                )
            yield

    @contextmanager
    def lock_config(self) -> Iterator[None]:
        """Lock `config.toml` against other commands. Raise `TimedOut` as `starting` does."""
        with FileLock(self._config_lock_path) as lock:
            if not lock.acquire(COMMAND_LOCK_TIMEOUT_S):
                raise TimedOut(
                    f"cannot edit {self.config_path}: another command is editing it",
                    "wait for that command, then run this one again",
                )
            yield

    def write_running_node(self, node: RunningNode) -> None:
        """Notes which node uses this home. Only the holder of the lock calls this."""
        self._record_lock_holder(asdict(node))

    def _record_lock_holder(self, details: dict[str, Any]) -> None:
        record = identify_process(os.getpid())._asdict() | details
        write_private(self._running_path, json.dumps(record).encode())

    def find_lock_holder(self) -> ProcessIdentity | None:
        """Return the process that holds this home, even if its node is still starting."""
        record = _read_json_object(self._running_path)
        if not record.keys() >= set(ProcessIdentity._fields) or not self.is_locked():
            return None
        return ProcessIdentity(*(record[name] for name in ProcessIdentity._fields))

    def find_other_host(self) -> str | None:
        """Return the name of the host that runs a node on this home, unless it is this host."""
        holder = self.find_lock_holder()
        if holder is None or holder.is_on_this_host():
            return None
        if holder.host == get_host_name() and os.statvfs(self.path).f_flag & os.ST_RDONLY:
            return None  # Our node could not replace the record from before the reboot.
        return holder.host

    def check_host(self) -> None:
        """Raise `HomeInUse` if another host runs a node on this home."""
        if (host := self.find_other_host()) is not None:
            raise HomeInUse(
                f"cannot use the home {self.path}: another host, {host}, runs a node on it",
                f"run the command on {host}, or give this host its own directory with --home",
            )

    def has_run_on_this_host(self) -> bool:
        """Return whether this host has ever run a node on this home."""
        return get_host_name() in self._read_hosts()

    def _read_hosts(self) -> list[str]:
        try:
            return self._hosts_path.read_text(errors="replace").split()
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            return []

    def warn_if_store_is_remote(self) -> None:
        """Log a warning if the store is on a network file system."""
        if is_on_network_file_system(self.path / "store"):
            warn_once(
                f"the store in {self.path} is on a network file system, so every transfer also"
                " loads the file server; set GOSSIPCACHE_HOME to a directory on a local disk"
            )

    def read_running_node(self) -> RunningNode | None:
        """What the last node noted. It may have ended (see `is_suspended`)."""
        record = _read_json_object(self._running_path)
        try:
            return RunningNode(*(record[item.name] for item in fields(RunningNode)))
        except KeyError:
            return None

    def check_node_can_be_stopped(self) -> None:
        """Raise `HomeInUse` if the node runs on another host, or inside a program."""
        self.check_host()
        running = self.read_running_node()
        if running is not None and running.mode == "embedded" and self.is_locked():
            raise HomeInUse(
                f"the node on {self.path} runs inside another program (process {running.pid})",
                "end that program, or give another --home",
            )

    def has_lower_process_limits(self) -> bool:
        """Whether a lone node runs here with lower limits than this process has, since it could not
        raise the limits of the program that started it."""
        running = self.read_running_node()
        if running is None or running.mode != "auto" or not running.limits:
            return False
        from gossipcache.system.daemonize import find_low_hard_limits  # not needed as a rule

        own = find_low_hard_limits()
        is_lower = any(own.get(name, math.inf) > limit for name, limit in running.limits.items())
        return is_lower and self.is_locked() and self.find_other_host() is None


def _read_json_object(path: Path) -> dict[str, Any]:
    """The JSON object in a file; empty if the file is missing or damaged."""
    try:
        fields = json.loads(path.read_bytes())
    except (OSError, ValueError):
        return {}
    return fields if isinstance(fields, dict) else {}


def resolve_home(path: str | None) -> Home:
    """The home in the folder `given`, in `GOSSIPCACHE_HOME`, or this user's default one. `~` is the
    user's folder: shells leave it in `--home=~/x`."""
    if chosen := path or os.environ.get("GOSSIPCACHE_HOME"):
        return Home(Path(os.path.expanduser(chosen)))
    return _choose_default_home()


def _choose_default_home() -> Home:
    """Return the user's usual home, or a per-host one inside it if other hosts share `$HOME`.

    A host stays with the home that it has used, so that its identity does not depend on which other
    hosts are running. An idle home on a local disk is adopted, because that is what a renamed host
    or a recreated container finds.
    """
    default = Home(Path(_default_home_path()), is_default=True)
    per_host = Home(default.path / _per_host_home_name(), is_default=True)
    if os.path.isdir(per_host.path):
        return per_host
    if default.has_run_on_this_host():
        return default
    is_shared = (
        is_on_network_file_system(default.path)
        or default.find_other_host() is not None
        or any(default.path.glob(f"{_PER_HOST_PREFIX}*"))
    )
    return per_host if is_shared else default


def _per_host_home_name() -> str:
    return f"{_PER_HOST_PREFIX}{get_host_name()}"


def absolute_path(path: str) -> str:
    """`path` from the root on. As for the system, `link/..` is the folder above the one that the
    link leads to. Links after the last `..` are kept."""
    parts = Path(path).parts
    if ".." in parts:
        end = len(parts) - parts[::-1].index("..")
        path = os.path.join(os.path.realpath(Path(*parts[:end])), *parts[end:])
    return os.path.abspath(path)


def _default_home_path() -> str:
    """The platform's folder for this user's data, or a temporary folder for a user without a home
    folder, as in some containers."""
    import platformdirs

    with suppress(RuntimeError):  # neither HOME nor an entry in the list of users
        directory = platformdirs.user_data_dir("gossipcache", appauthor=False)
        if os.path.isabs(directory) and (
            os.path.isdir(directory) or can_create_directory(directory)
        ):
            return directory
    return _require_owned(_user_temp_path())


def _user_temp_path() -> str:
    """The path of a folder for this user, perhaps not made yet, where all users may write."""
    for parent in ("/var/tmp", "/tmp", "/dev/shm"):
        if os.access(parent, os.W_OK | os.X_OK):
            break
    else:
        import tempfile

        parent = tempfile.gettempdir()
    return os.path.join(parent, f"gossipcache-{os.geteuid()}")


def _require_owned(directory: str) -> str:
    """`folder`. Raises `NotPermitted` if another user has made it."""
    with suppress(FileNotFoundError):
        if os.lstat(directory).st_uid != os.geteuid():
            raise NotPermitted(f"{directory} belongs to another user", "give a --home of your own")
    return directory


def can_create_directory(directory: str) -> bool:
    """Whether this user can make `folder`, or it is there. False for a relative path: it would name
    another folder wherever a program runs."""
    if not os.path.isabs(directory):
        return False
    while not os.path.lexists(directory):
        directory = os.path.dirname(directory)
    return os.path.isdir(directory) and os.access(directory, os.W_OK | os.X_OK)


def make_private_directories(path: Path) -> None:
    """Makes `path` and its missing parents, 0700 whatever the umask is."""
    if path.is_dir():
        return
    if path != path.parent:
        make_private_directories(path.parent)
    with suppress(FileExistsError):  # another command made it just now, or it is a file
        os.mkdir(path, 0o700)
        os.chmod(path, 0o700)
    if not path.is_dir():
        raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(path))


def open_private(path: Path, flags: int) -> int:
    """Opens a file of the node, or makes it, 0600 whatever the umask is."""
    descriptor = os.open(path, flags | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    if os.fstat(descriptor).st_mode & 0o600 != 0o600:
        with suppress(OSError):
            os.fchmod(descriptor, 0o600)
    return descriptor


@contextmanager
def short_socket_path(path: Path) -> Iterator[str]:
    """A name for the Unix socket at `path` that is short enough to bind or connect.

    A socket address holds 107 bytes on Linux and 103 elsewhere. A longer path is reached through a
    descriptor of its folder, or through a short link if there is no `/proc`.
    """
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        yield str(path)
        return
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        if os.path.isdir(f"/proc/self/fd/{directory}"):
            yield f"/proc/self/fd/{directory}/{path.name}"
            return
    finally:
        os.close(directory)
    import tempfile

    with tempfile.TemporaryDirectory(prefix="gc-") as short:
        os.symlink(path.parent, f"{short}/h")
        yield f"{short}/h/{path.name}"


def write_private(path: Path, data: bytes) -> None:
    """Writes a file with mode 0600, durable, and whole or not at all."""
    # The name is random because thread ids repeat across the hosts that share a directory.
    staged = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    descriptor = os.open(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            with suppress(PermissionError):  # on a file system without modes
                os.fchmod(descriptor, 0o600)
            file.write(data)
            file.flush()
            os.fsync(descriptor)
        os.replace(staged, path)
    except OSError as error:
        staged.unlink(missing_ok=True)
        error.filename = error.filename or str(path)
        raise
    with suppress(OSError):  # Some file systems cannot do this, and some folders cannot be opened.
        directory = os.open(path.parent, os.O_RDONLY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


def read_private(path: Path) -> bytes:
    """Reads a secret file, and takes the access of other users away. Raises `NotPermitted` if any
    user of the machine can read the file and this cannot be changed."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise NotPermitted(
            f"cannot read {path} ({error.strerror})", "check the file's owner and mode"
        ) from error
    with os.fdopen(descriptor, "rb") as file:
        if os.fstat(descriptor).st_mode & 0o077:
            _restrict_secret_mode(descriptor, path)
        return file.read(64 * 1024)


def _restrict_secret_mode(descriptor: int, path: Path) -> None:
    """Kubernetes opens all files of a volume to a group (`fsGroup`) each time it mounts it."""
    with suppress(OSError):
        os.fchmod(descriptor, 0o600)
    mode = os.fstat(descriptor).st_mode
    if not mode & 0o077:
        warn_once(f"other users could read the secret {path}: its mode is 600 now")
    elif mode & 0o004 and path.parent.stat().st_mode & 0o001 and _supports_file_modes(path.parent):
        raise NotPermitted(
            f"others can read the secret {path}",
            f"run: chmod 600 {path}; a Kubernetes secret needs defaultMode 0440 and an fsGroup",
        )
    else:
        warn_once(f"other users may be able to read the secret {path}: its mode cannot be changed")


def _supports_file_modes(directory: Path) -> bool:
    """Whether the file system of `folder` keeps the modes of files; some volumes have one mode
    for all."""
    probe = directory / f".mode.{os.getpid()}"
    try:
        descriptor = os.open(probe, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except OSError:
        return True
    try:
        return not os.fstat(descriptor).st_mode & 0o077
    finally:
        os.close(descriptor)
        probe.unlink(missing_ok=True)


@cache
def warn_once(warning: str) -> None:
    """Logs a warning, but each one only once in this process."""
    import logging  # takes a moment, and most commands have nothing to warn of

    logging.getLogger("gossipcache.home").warning(warning)


def read_seed(path: Path, hint: str) -> bytes:
    """The secret half of a key (32 bytes). Raises `NotPermitted`, `IntegrityError`."""
    seed = _from_hex(read_private(path).decode("ascii", "replace").strip())
    if seed is None or len(seed) != SEED_BYTES:
        raise IntegrityError(f"{path} is not a key", hint)
    return seed


def _from_hex(text: str) -> bytes | None:
    try:
        return bytes.fromhex(text)
    except ValueError:
        return None


class FileLock:
    """An exclusive lock (flock(2)) on a file. The lock ends with this block or this process, and
    never lives on in a forked child.

    Record locks (fcntl(2)) are not inherited either. But they end as soon as any part of the
    program closes the same file, and two nodes in one process would not see each other's lock.
    """

    def __init__(self, path: Path) -> None:
        make_private_directories(path.parent)
        with fork_lock:
            try:
                self._descriptor = open_private(path, os.O_RDWR)
            except OSError as error:
                if error.errno == errno.EACCES:
                    raise NotPermitted(
                        f"the home {path.parent} belongs to another user",
                        "give a --home of your own, or run this as that user",
                    ) from error
                if error.errno != errno.EROFS:
                    raise
                # Without a lock file, and on a read-only disk, the folder is locked instead.
                target = path if path.exists() else path.parent
                self._descriptor = os.open(target, os.O_RDONLY | os.O_CLOEXEC)
            close_in_children(self)

    @property
    def is_open(self) -> bool:
        """False after the block, and in a forked child."""
        return self._descriptor >= 0

    def acquire(self, timeout_s: float, *, shared: bool = False) -> bool:
        """Tries to get the lock within `wait_s` seconds. Returns whether it did. Several processes
        can have a `shared` lock."""
        operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                fcntl.flock(self._descriptor, operation | fcntl.LOCK_NB)
                return True
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    return False
                time.sleep(0.02)

    def is_at(self, path: Path) -> bool:
        """Return whether `path` still names the lock file."""
        try:
            return os.path.samestat(os.fstat(self._descriptor), path.stat())
        except FileNotFoundError:
            return False

    def detach(self) -> int:
        """Gives up the descriptor, without a change to the lock."""
        descriptor, self._descriptor = self._descriptor, -1
        return descriptor

    def __enter__(self) -> FileLock:
        return self

    def __exit__(self, *_exc_info: object) -> None:
        descriptor = self.detach()
        if descriptor >= 0:
            os.close(descriptor)
