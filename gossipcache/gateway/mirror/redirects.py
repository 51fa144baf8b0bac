"""Decide which servers an origin may send us to."""

import socket
from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address

import trio
lazy import httpx2

from gossipcache.errors import NotPermitted

_NAT64_NETWORK = IPv6Network("64:ff9b::/96")


async def check_redirect(origin: httpx2.URL, target: httpx2.URL, setting: str) -> None:
    """Raise `NotPermitted` if `target` drops TLS or is in a private network (SSRF).

    An origin that is itself private may redirect to other private servers.
    """
    is_allowed = target.scheme in ("https", origin.scheme) and (
        target.host == origin.host
        or all(await _classify_addresses(target.host))
        or not any(await _classify_addresses(origin.host))
    )
    if not is_allowed:
        raise NotPermitted(
            f"cannot follow a redirect from {origin} to {target.scheme}://{target.host}: "
            "it is less secure than the origin, or in a private network",
            f"check {setting}",
        )


async def _classify_addresses(host: str) -> list[bool]:
    """Return for each address of `host` whether it is public.

    A host that we cannot resolve counts as public, because it is reachable only through a proxy.
    """
    try:
        found = await trio.socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return [True]
    return [_unwrap_ipv4(ip_address(address[0])).is_global for *_, address in found]


def _unwrap_ipv4(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Return the IPv4 address that a NAT64 or 6to4 address leads to."""
    if isinstance(address, IPv4Address):
        return address
    if address in _NAT64_NETWORK:
        return IPv4Address(address.packed[-4:])
    return address.sixtofour or address
