"""Where each setting of a node comes from: flag > environment > config file > default.

The keys are those of `HOME/config.toml`: plain ones for the node, and one table for each
group of tunables in `gossipcache.model.config` (`[store] quota_bytes = "10GiB"`). The environment
spells them `GOSSIPCACHE_LISTEN`, `GOSSIPCACHE_STORE_QUOTA_BYTES`. The unit at the end of a
key says how its text is read. Standard library only, so that the command line starts fast.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, dataclass, fields
from pathlib import PurePath
from typing import Any, Literal, cast

from gossipcache.errors import NotPermitted, UnsupportedVersion, UsageError
from gossipcache.model.config import (
    ALL_ROLES,
    GatewayConfig,
    NodeConfig,
    RecordConfig,
    Role,
    ScheduleConfig,
    StoreConfig,
    SwimConfig,
    TransferConfig,
)
from gossipcache.model.ids import Address, is_ip_address, is_unicast, parse_address
from gossipcache.model.units import (
    parse_duration,
    parse_rate,
    parse_size,
    parse_size_or_percentage,
    validate_rate,
)

CONFIG_VERSION = 1
ENV_PREFIX = "GOSSIPCACHE_"
MAX_NAME_BYTES = 64
MAX_ZONE_BYTES = 32
LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("human", "json")

Origin = Literal["flag", "environment", "file", "default"]
Parser = Callable[[object], Any]

# Read by the command line itself, before any setting is looked up.
_CLI_VARIABLES = {"HOME", "FORMAT"}

_SERVICE_LINK = re.compile(r"(tcp|udp|sctp)://")
"""Kubernetes and Docker set such variables for a service named `gossipcache`, for example
`GOSSIPCACHE_PORT=tcp://10.0.0.9:7101`."""
_OF_A_SERVICE = re.compile(r"_(SERVICE_HOST|PORT)(_|$)")
"""Parts of the names of such variables."""


@dataclass(frozen=True, slots=True)
class Setting:
    """One value and its origin."""

    key: str
    value: Any
    origin: Origin
    source: str
    """The variable or file with the value. Empty for flags and defaults."""

    @property
    def json_value(self) -> Any:
        """The value as JSON can carry it."""
        if isinstance(self.value, tuple | frozenset):
            return sorted(map(str, self.value))
        return str(self.value) if isinstance(self.value, Address) else self.value


@dataclass(frozen=True, slots=True)
class _SettingSpec:
    name: str
    parse: Parser
    default: Any

    @property
    def env_var(self) -> str:
        return ENV_PREFIX + self.name.replace(".", "_").upper()


class Settings:
    """All settings of one home, resolved."""

    def __init__(self, resolved: Mapping[str, Setting], ignored: tuple[str, ...] = ()) -> None:
        """`ignored`: environment variables that look like settings but are none."""
        self._resolved = resolved
        self.ignored = ignored

    def __getitem__(self, key: str) -> Any:
        return self._resolved[key].value

    def __iter__(self) -> Any:
        return iter(self._resolved.values())

    def lookup(self, key: str) -> Setting:
        """Return the setting `key`. Raise `UsageError` if there is no such setting."""
        return self._resolved[_find_spec(key).name]

    def origin(self, key: str) -> Origin:
        """Where a value comes from."""
        return self._resolved[key].origin

    @property
    def warning(self) -> str:
        """A warning about the environment, or empty."""
        if not self.ignored:
            return ""
        meant = {variable: _closest(variable) for variable in self.ignored}
        shown = sorted(self.ignored, key=lambda variable: not meant[variable])[:3]
        more = f" and {len(self.ignored) - 3} more" if len(self.ignored) > 3 else ""
        warning = f"ignored {', '.join(shown)}{more} in the environment: no setting"
        closest = " or ".join(sorted(set(meant.values()) - {""}))
        return warning + (f"; did you mean {closest}?" if closest else "")

    @property
    def has_cluster_address(self) -> bool:
        """Whether the user configured an address to listen on or to join."""
        return any(self.origin(key) != "default" for key in ("listen", "join"))

    @property
    def has_listeners(self) -> bool:
        """Whether the node is configured to serve more than its own user's commands."""
        keys = ("http", "metrics", "shared_socket", "gateway.listen")
        return self.has_cluster_address or any(self[key] is not None for key in keys)

    def to_json(self) -> dict[str, Any]:
        """Return all values by key, as JSON can carry them."""
        return {setting.key: setting.json_value for setting in self}

    def to_node_config(
        self,
        home: PurePath,
        *,
        host_name: str,
        networked: bool,
    ) -> NodeConfig:
        """The configuration of the node. `networked=False`: without a network port."""
        return NodeConfig(
            home=home,
            name=self["name"] or _default_node_name(host_name),
            listen=self["listen"] if networked else None,
            join=self["join"] if networked else (),
            advertise=self["advertise"] if networked else None,
            roles=self["roles"],
            zone=self["zone"],
            **{table: self._build_section(table, kind) for table, kind in _SECTIONS.items()},
        )

    def _build_section(self, table: str, kind: type[Any]) -> Any:
        return kind(**{item.name: self[f"{table}.{item.name}"] for item in fields(kind)})


def check_exposure(settings: Settings, *, in_cluster: bool) -> None:
    """Raises `NotPermitted` if the node would listen on a network without a cluster, and
    `UsageError` if it would join others that cannot reach it."""
    addresses = [settings["listen"], settings["advertise"], *settings["join"]]
    exposed = [address for address in addresses if address is not None and not address.is_loopback]
    if exposed and not in_cluster:
        raise NotPermitted(
            f"{exposed[0]} is not loopback, and this node belongs to no cluster",
            "run `gossipcache cluster init` on one machine, and `gossipcache join CODE` on others",
        )
    own: Address = settings["advertise"] or settings["listen"]
    # A single name may be one of this machine. `dns:` is for clusters of several machines.
    resolvable = [seed for seed in settings["join"] if is_ip_address(seed.host) or seed.is_dns]
    seeds = [seed for seed in resolvable if not seed.is_loopback]
    if seeds and own.is_loopback:
        raise UsageError(
            f"{seeds[0]} could not reach this node, which would listen on {own.host} only",
            f"add --listen with this machine's address, such as --listen 0.0.0.0:{seeds[0].port}",
        )
    http: Address | None = settings["http"]
    if http is not None and not http.is_loopback and not settings["insecure_plaintext"]:
        raise NotPermitted(
            f"--http {http} would send its token over the network in clear",
            "use a loopback address behind a TLS proxy, or say --insecure-plaintext",
        )
    gateway: Address | None = settings["gateway.listen"]
    if gateway is None or gateway.is_loopback:
        return
    if settings["gateway.tokens"] is None:
        raise NotPermitted(
            f"everybody who can reach --gateway {gateway} could read and write",
            "give --gateway-tokens FILE; docs/how-to/gateways.md says what is in it",
        )
    if settings["gateway.cert"] is None and not settings["insecure_plaintext"]:
        raise NotPermitted(
            f"--gateway {gateway} would send tokens and content over the network in clear",
            "give --gateway-cert FILE and --gateway-key FILE, or say --insecure-plaintext",
        )


def load_settings(
    flags: Mapping[str, object], environ: Mapping[str, str], config_text: str, config_name: str
) -> Settings:
    """Finds the value of each key. `flags` are by key, with None or () for those that were not
    given.

    Raises `UsageError` for an unknown key in the file or a wrong value, `UnsupportedVersion` for a
    config file of a newer format. Unknown variables are ignored (see `Settings.warning`), since
    Kubernetes sets `GOSSIPCACHE_SERVICE_HOST` and others.
    """
    file_values = parse_config(config_text, config_name)
    for name in file_values:
        _find_spec(name, config_name)
    variables, ignored = _read_environment(environ)
    resolved: dict[str, Setting] = {}
    for key in _SPECS.values():
        resolved[key.name] = _resolve(key, flags, variables, file_values, config_name)
    return Settings(resolved, ignored)


def to_toml_value(key: str, value: object) -> object:
    """Validate `value`, and return it as `config.toml` stores it. Units stay as they were typed.

    Raises `UsageError` for an unknown key or an invalid value.
    """
    setting = Setting(key, _parse_value(_find_spec(key), value, "the command line"), "flag", "")
    is_bare_number = _is_number(setting.value) and str(setting.value) == value
    return (
        setting.json_value
        if is_bare_number or isinstance(setting.json_value, list | bool)
        else value
    )


def is_path_setting(key: str) -> bool:
    """Return whether `key` names a file. Raise `UsageError` if there is no such setting."""
    return _find_spec(key).parse is _path


def _resolve(
    key: _SettingSpec,
    flags: Mapping[str, object],
    variables: Mapping[str, str],
    file_values: Mapping[str, object],
    config_name: str,
) -> Setting:
    flag = flags.get(key.name)
    if flag not in (None, (), []) and flag is not False:
        return Setting(key.name, _parse_value(key, flag, "the command line"), "flag", "")
    if key.env_var in variables:
        value = _parse_value(key, variables[key.env_var], key.env_var)
        return Setting(key.name, value, "environment", key.env_var)
    if key.name in file_values:
        return Setting(
            key.name, _parse_value(key, file_values[key.name], config_name), "file", config_name
        )
    return Setting(key.name, key.default, "default", "")


def _parse_value(key: _SettingSpec, value: object, source: str) -> Any:
    try:
        return key.parse(value)
    except UsageError as error:
        hint = error.hint
        if value in ("none", "off") and key.default is None:
            hint = f"turn it off with `gossipcache config unset {key.name}`"
        raise UsageError(f"{key.name} in {source}: {error.message}", hint) from error
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"{key.name} in {source}: {value!r} does not fit") from error


def parse_config(text: str, name: str) -> dict[str, object]:
    """Return the unchecked values of the config file `name`, by dotted key."""
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"{name} is not valid TOML ({error})", "correct the file") from error
    version = document.pop("version", CONFIG_VERSION)
    if not isinstance(version, int) or version > CONFIG_VERSION:
        raise UnsupportedVersion(
            f"{name} has version {version!r}, this program knows up to {CONFIG_VERSION}"
        )
    values: dict[str, object] = {}
    for key, value in document.items():
        if isinstance(value, dict) and key in _SECTIONS:
            values.update({f"{key}.{inner}": inner_value for inner, inner_value in value.items()})
        else:
            values[key] = value
    return values


def _read_environment(environ: Mapping[str, str]) -> tuple[dict[str, str], tuple[str, ...]]:
    """The settings in the environment, and the names of unknown variables that look like
    settings."""
    known = {key.env_var for key in _SPECS.values()}
    values: dict[str, str] = {}
    ignored: list[str] = []
    for variable, value in environ.items():
        if not variable.startswith(ENV_PREFIX) or not value:
            continue
        if variable in known and not _is_service_link(variable, value):
            values[variable] = value
        elif variable.removeprefix(ENV_PREFIX) not in _CLI_VARIABLES:
            ignored.append(variable)
    return values, tuple(sorted(ignored))


def _is_service_link(variable: str, value: str) -> bool:
    """Whether the container engine set `variable`. Docker's own form is
    `GOSSIPCACHE_NAME=/web/gossipcache`."""
    is_path = variable == f"{ENV_PREFIX}NAME" and value.startswith("/")
    return is_path or _SERVICE_LINK.match(value) is not None


def _find_spec(key: str, file_name: str = "") -> _SettingSpec:
    if key in _SPECS:
        return _SPECS[key]
    import difflib

    close = [
        name for name in _SPECS if name == f"{key}.listen" or f".{key.replace('-', '_')}" in name
    ]
    close = close or difflib.get_close_matches(key, _SPECS, n=1)
    suggestion = f"did you mean {close[0]}" if close else None
    if file_name:
        hint = suggestion or f"remove it with `gossipcache config unset {key}`"
        raise UsageError(f"{file_name} sets {key}, which is no setting", hint)
    hint = suggestion or "`gossipcache config show` lists the keys"
    raise UsageError(f"unknown setting: {key}", hint)


def _closest(variable: str) -> str:
    """The variable that the user probably meant. Empty if a service made this one."""
    import difflib

    names = [key.env_var for key in _SPECS.values()]
    if variable in names or _OF_A_SERVICE.search(variable):
        return ""
    return next(iter(difflib.get_close_matches(variable, names, n=1, cutoff=0.85)), "")


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError
    return value


def _name(value: object) -> str:
    name = _text(value)
    if not name or len(name.encode()) > MAX_NAME_BYTES or not name.isprintable():
        raise UsageError(f"a name has 1 to {MAX_NAME_BYTES} printable bytes")
    return name


def _zone(value: object) -> str:
    zone = _text(value)
    if len(zone.encode()) > MAX_ZONE_BYTES or not zone.isprintable():
        raise UsageError(f"a zone has up to {MAX_ZONE_BYTES} printable bytes")
    return zone


def _default_node_name(host_name: str) -> str:
    """The first label of the machine's name, cut to what a member's name may be."""
    return host_name.partition(".")[0].encode()[:MAX_NAME_BYTES].decode(errors="ignore") or "node"


def _flag(value: object) -> bool:
    if isinstance(value, bool):
        return value
    text = _text(value).lower()
    if text not in ("1", "true", "yes", "on", "0", "false", "no", "off"):
        raise UsageError(f"{value!r} is neither true nor false", "write true or false")
    return text in ("1", "true", "yes", "on")


def _path(value: object) -> str:
    path = _text(value)
    if not PurePath(path).is_absolute():
        raise UsageError(f"{path!r} is not an absolute path", "begin it with a slash")
    return path


def _origin(value: object) -> str:
    origin = _text(value).removesuffix("/")
    if not re.fullmatch(r"https?://[^/\s]+", origin):
        raise UsageError(
            f"{value!r} is not the address of a server", "give one such as https://huggingface.co"
        )
    return origin


def _address(value: object) -> Address:
    return value if isinstance(value, Address) else parse_address(_text(value))


def _own_address(value: object) -> Address:
    address = _address(value)
    if not is_unicast(address.host):
        raise UsageError(
            f"the other members cannot dial {address.host!r}", "give this machine's IP address"
        )
    return address


def _items(value: object) -> tuple[object, ...]:
    """A list, or comma-separated text, which is how the environment writes one."""
    if isinstance(value, str):
        return tuple(part.strip() for part in value.split(",") if part.strip())
    return tuple(cast("list[object]", value))


def _addresses(value: object) -> tuple[Address, ...]:
    """Each item may itself be a comma-separated text, as in `--join HOST:1,HOST:2`."""
    items = (_items(item) if isinstance(item, str) else (item,) for item in _items(value))
    return tuple(_address(item) for part in items for item in part)


def _roles(value: object) -> frozenset[Role]:
    names = frozenset(_text(item) for item in _items(value))
    if not names or names - ALL_ROLES:
        raise UsageError(
            "a role is peer or scheduler", "give --role peer, --role scheduler or both"
        )
    return cast("frozenset[Role]", names)


def _one_of(choices: tuple[str, ...]) -> Parser:
    def parse(value: object) -> str:
        if not isinstance(value, str) or value not in choices:
            raise UsageError(f"{value!r} is none of {', '.join(choices)}")
        return value

    return parse


def _seconds(value: object) -> float:
    return float(cast(float, value)) if _is_number(value) else parse_duration(_text(value))


def _bytes(value: object) -> int:
    return int(cast(int, value)) if _is_number(value) else parse_size(_text(value))


def _size_or_percentage(value: object) -> str:
    """Validate the value but keep it as text, because only the store knows the size of its disk."""
    text = str(value) if _is_number(value) else _text(value)
    parse_size_or_percentage(text)
    return text


def _rate(value: object) -> int | None:
    """Bytes a second; None for no limit, which is written `none` or 0."""
    if _is_number(value):
        return validate_rate(cast(float, value)) or None
    return parse_rate(_text(value)) or None


def _integer(value: object) -> int:
    return int(_text(value)) if isinstance(value, str) else int(cast(int, value))


def _number(value: object) -> float:
    return float(_text(value)) if isinstance(value, str) else float(cast(float, value))


def _is_number(value: object) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def _at_least(parse: Parser, least: float) -> Parser:
    def checked(value: object) -> Any:
        parsed = parse(value)
        if not least <= parsed < float("inf"):
            raise UsageError(f"{value!r} is out of range", f"give at least {least:g}")
        return parsed

    return checked


def _tunable(item: Field[Any]) -> Parser:
    """How to read a field of a config group: by its type, and a number by the unit at the end of
    its name."""
    if "Address" in str(item.type):
        return _address
    if item.name.endswith("_origin"):
        return _origin
    if item.name == "min_free":
        return _size_or_percentage
    if "str" in str(item.type):
        return _path
    if item.name.endswith("interval_s"):
        return _at_least(_seconds, 0.01)
    if item.name.endswith("_s"):
        return _at_least(_seconds, 0.0)
    if item.name.endswith("_rate"):
        return _rate
    if item.name.endswith("_bytes"):
        return _at_least(_bytes, 1)
    return _at_least(_number, 1.0) if "float" in str(item.type) else _at_least(_integer, 1)


_SECTIONS: dict[str, type[Any]] = {
    "swim": SwimConfig,
    "records": RecordConfig,
    "schedule": ScheduleConfig,
    "transfer": TransferConfig,
    "store": StoreConfig,
    "gateway": GatewayConfig,
}

_PLAIN_KEYS = (
    _SettingSpec("name", _name, None),
    _SettingSpec("listen", _address, Address("127.0.0.1", 0)),
    _SettingSpec("join", _addresses, ()),
    _SettingSpec("forget_members", _flag, False),
    _SettingSpec("advertise", _own_address, None),
    _SettingSpec("roles", _roles, ALL_ROLES),
    _SettingSpec("zone", _zone, ""),
    _SettingSpec("http", _address, None),
    _SettingSpec("metrics", _address, None),
    _SettingSpec("shared_socket", _path, None),
    _SettingSpec("insecure_plaintext", _flag, False),
    _SettingSpec("idle_end_s", _at_least(_seconds, 0.1), 1800.0),
    _SettingSpec("log_level", _one_of(LOG_LEVELS), "info"),
    _SettingSpec("log_format", _one_of(LOG_FORMATS), "human"),
)

_SPECS: dict[str, _SettingSpec] = {key.name: key for key in _PLAIN_KEYS}
for _table, _kind in _SECTIONS.items():
    for _item in fields(_kind):
        assert _item.default is not MISSING
        _name_in_file = f"{_table}.{_item.name}"
        _SPECS[_name_in_file] = _SettingSpec(_name_in_file, _tunable(_item), _item.default)
