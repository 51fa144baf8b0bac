"""The hosts that this machine has added, which later commands reach in the same way."""

import msgspec

from gossipcache.errors import UsageError
from gossipcache.home.command_locks import lock_config
from gossipcache.home.directory import Home
from gossipcache.home.private_files import write_private_file
from gossipcache.ssh.launcher import SshOptions


class KnownHost(msgspec.Struct, frozen=True):
    """The member that a host was, and how it was reached."""

    node_id_hex: str
    rsh: str
    remote_command: str | None
    install_dir: str | None


def read_known_hosts(home: Home) -> dict[str, KnownHost]:
    """Return the hosts by the name that ssh takes. Raises `UsageError` for a damaged file."""
    path = home.added_hosts_path
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, KnownHost])
    except FileNotFoundError:
        return {}
    except msgspec.DecodeError as error:
        raise UsageError(f"cannot read {path}: {error}", "remove it, and name the hosts") from error


def remember_host(home: Home, name: str, host: KnownHost) -> None:
    """Save a host under the name that ssh takes."""
    home.prepare()  # The user of a system-wide node may have no home yet.
    with lock_config(home):
        hosts = read_known_hosts(home) | {name: host}
        write_private_file(home.added_hosts_path, msgspec.json.encode(hosts))


def recall_options(
    home: Home,
    rsh: str | None = None,
    remote_command: str | None = None,
    install_dir: str | None = None,
) -> dict[str, SshOptions]:
    """Return how to reach each host that this machine has added. Arguments take precedence."""
    return {
        name: SshOptions(
            rsh or host.rsh, remote_command or host.remote_command, install_dir or host.install_dir
        )
        for name, host in read_known_hosts(home).items()
    }
