"""Give a new member the mirrors and the loopback gateway of the machine that adds it."""

from collections.abc import Mapping
from importlib.util import find_spec

from gossipcache.admin.local_home import LocalHome
from gossipcache.admin.membership import can_bind
from gossipcache.admin.running_settings import fetch_running_settings
from gossipcache.home.config_file import read_settings
from gossipcache.home.directory import Home, SettingValues
from gossipcache.model.ids import parse_address

LISTEN_KEY = "gateway.listen"
BUCKETS_KEY = "gateway.s3_origins"
ORIGIN_KEYS = ("gateway.hub_origin", "gateway.oci_origins", BUCKETS_KEY)


def select_settings(home: Home) -> dict[str, str]:
    """Return the settings of this machine's node that a new member may get. None is secret."""
    current = fetch_running_settings(home)
    selected = {}
    for key in ORIGIN_KEYS:
        value = current.get(key) or []
        origins = [value] if isinstance(value, str) else value
        without_login = [origin for origin in origins if "@" not in origin]
        if without_login:
            selected[key] = ",".join(without_login)
    listen = current.get(LISTEN_KEY)
    # Without its tokens, the gateway would admit clients that this one refuses.
    if listen and parse_address(listen).is_loopback and not current["gateway.tokens"]:
        selected[LISTEN_KEY] = listen
    return selected


def accept_settings(local: LocalHome, offered: Mapping[str, str]) -> SettingValues:
    """On the new member, return the settings that it has not chosen itself, and can start with."""
    own = read_settings(local.home, {})
    accepted: SettingValues = {}
    for key, value in offered.items():
        if own.origin(key) != "default":
            continue
        if key == LISTEN_KEY and not can_bind(parse_address(value)):
            local.warn(
                f"cannot start a gateway on {value}: the address is in use",
                'run "gossipcache node restart --gateway HOST:PORT" there',
            )
        elif key == BUCKETS_KEY and find_spec("botocore") is None:
            local.warn(f"cannot mirror {value}: botocore is not installed there")
        else:
            accepted[key] = value
    return accepted
