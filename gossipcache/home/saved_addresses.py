"""The addresses that a node remembers between runs: its own port, and those of other members."""

from collections.abc import Iterable

from gossipcache.home.directory import Home
from gossipcache.home.private_files import read_json_object, write_json_object
from gossipcache.model.ids import DNS_PREFIX, Address, is_ip_address


def read_port(home: Home) -> int:
    """Return the port that the OS last assigned to the node, or 0 if there is none."""
    port = read_json_object(home.port_path).get("port")
    return port if isinstance(port, int) and 0 < port < 2**16 else 0


def write_port(home: Home, port: int) -> None:
    """Save the OS-assigned port for reuse, because other members remember it."""
    if port != read_port(home):
        write_json_object(home.port_path, {"port": port})


def read_seed_addresses(home: Home) -> list[str]:
    """Return the seeds saved at enrollment, unless the node has since contacted members."""
    return [] if has_saved_members(home) else read_json_object(home.seeds_path).get("seeds", [])


def write_seed_addresses(home: Home, seeds: list[str]) -> None:
    """Save the member addresses received during enrollment."""
    write_json_object(home.seeds_path, {"seeds": seeds})


def read_invite_hosts(home: Home, cluster_id: bytes) -> list[str]:
    """Return the host names in the invite for this cluster, as `dns:` seeds."""
    seeds: list[str] = read_json_object(home.invite_hosts_path).get(cluster_id.hex(), [])
    return seeds


def write_invite_hosts(home: Home, cluster_id: bytes, addresses: Iterable[Address]) -> None:
    """Save the host names among an invite's addresses, which outlive any member's address."""
    seeds = [f"{DNS_PREFIX}{item}" for item in addresses if not is_ip_address(item.host)]
    write_json_object(home.invite_hosts_path, {cluster_id.hex(): seeds})


def has_saved_members(home: Home) -> bool:
    """Return whether the previous run saved any member addresses to reconnect to."""
    return bool(read_json_object(home.members_path).get("members"))


def forget_members(home: Home) -> None:
    """Delete the saved member addresses, so that the next start does not try to rejoin."""
    home.members_path.unlink(missing_ok=True)
    home.seeds_path.unlink(missing_ok=True)
