"""Identify hosts, processes and network file systems, to support shared home directories.

A host is identified by its name. Clones share `/etc/machine-id`, and a diskless machine gets a new
one at each boot.
"""

import glob
import os
import re
import sys
from pathlib import Path
from typing import NamedTuple

from gossipcache.system.mounts import find_mount
from gossipcache.system.os_errors import failed_call, suppress_failed_call
from gossipcache.system.paths import find_real_path

# 9p and virtiofs are omitted because they back the volumes of desktop containers, whose host name
# changes with every run.
NETWORK_FILE_SYSTEMS = frozenset((
    "afs", "beegfs", "ceph", "ceph-fuse", "cifs", "dvs", "gfs2", "glusterfs", "gpfs", "juicefs",
    "lustre", "nfs", "nfs4", "ocfs2", "panfs", "pvfs2", "smb3", "sshfs", "wekafs",
))  # fmt: skip


class ProcessIdentity(NamedTuple):
    """A process ID, qualified so that it is unique across hosts, containers and reboots.

    A field is empty if `/proc` does not provide it.
    """

    pid: int
    host: str
    boot_id: str
    uts_namespace: str
    pid_namespace: str
    start_ticks: str

    def is_on_this_host(self) -> bool:
        """Return whether the process was started on this host, since its last boot."""
        own = identify_process(os.getpid())
        # The namespace still matches if the host was renamed while the process was running.
        is_renamed = bool(own.uts_namespace) and self.uts_namespace == own.uts_namespace
        return self.boot_id == own.boot_id and (self.host == own.host or is_renamed)

    def is_running_locally(self) -> bool:
        """Return whether this process is known to be running in the caller's PID namespace."""
        found = identify_process(self.pid)
        return (
            self.is_on_this_host()
            and bool(found.start_ticks)
            and (self.pid_namespace, self.start_ticks) == (found.pid_namespace, found.start_ticks)
        )

    def has_file_open(self, file: os.stat_result) -> bool:
        """Return whether this local process is known to have a descriptor of `file`."""
        for descriptor in glob.glob(f"/proc/{self.pid}/fd/*"):
            with suppress_failed_call():  # It was closed meanwhile.
                if os.path.samestat(os.stat(descriptor), file):
                    return True
        return False

    def find_uid(self) -> int | None:
        """Return the effective uid of this local process, or None if it has exited."""
        try:
            return os.stat(f"/proc/{self.pid}").st_uid
        except FileNotFoundError, ProcessLookupError:
            return None


def get_host_name() -> str:
    """Return the name of this host, in a form that is safe in a file name."""
    return re.sub(r"[^a-z0-9._-]", "_", os.uname().nodename.lower())


def find_python() -> str:
    """Return our interpreter. A server that embeds Python puts itself in `sys.executable`."""
    if Path(sys.executable or "").name.startswith("python"):
        return sys.executable
    embedded_python = Path(sys.exec_prefix, "bin", "python{}.{}".format(*sys.version_info))
    return str(embedded_python) if embedded_python.exists() else sys.executable


def read_boot_id() -> str:
    """Return an id that changes with each boot, or an empty one if `/proc` is missing."""
    return _read_text(Path("/proc/sys/kernel/random/boot_id")).strip()


def identify_process(pid: int) -> ProcessIdentity:
    """Return the identity of the process that has `pid` in the caller's namespace."""
    # The start time is field 22 in proc_pid_stat(5). Field 2, the command, may contain anything.
    fields = _read_text(Path(f"/proc/{pid}/stat")).rpartition(")")[2].split()
    return ProcessIdentity(
        pid=pid,
        host=get_host_name(),
        boot_id=read_boot_id(),
        uts_namespace=_read_namespace("uts"),
        pid_namespace=_read_namespace("pid"),
        start_ticks=fields[19] if fields else "",
    )


def is_on_network_file_system(path: Path) -> bool:
    """Return whether `path`, which need not exist yet, is on a network file system."""
    resolved = Path(find_real_path(path))  # Do this first, because it triggers the automounter.
    mount = find_mount(resolved)
    if mount is None:
        return False
    return mount.file_system_type.removeprefix("fuse.") in NETWORK_FILE_SYSTEMS


def locate_in_file_system(path: Path) -> Path:
    """Return where `path` is in its own file system, of which a bind mount shows only a part."""
    resolved = Path(find_real_path(path))
    mount = find_mount(resolved)
    if mount is None:
        return resolved
    return mount.root / resolved.relative_to(mount.mount_point)


def _read_text(path: Path) -> str:
    try:
        return os.fsdecode(path.read_bytes())
    except failed_call():
        return ""


def _read_namespace(kind: str) -> str:
    try:
        return os.readlink(f"/proc/self/ns/{kind}")
    except failed_call():
        return ""


def get_umask() -> int:
    """Return the umask of this process, without changing it if `/proc` is available."""
    with (
        suppress_failed_call(),
        open("/proc/self/status", encoding="ascii", errors="replace") as status,
    ):
        for line in status:
            if line.startswith("Umask:"):
                return int(line.split()[1], 8)
    umask = os.umask(0o077)  # Other threads briefly see this value, so it is a strict one.
    os.umask(umask)
    return umask
