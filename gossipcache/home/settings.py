"""Load a node's settings from flags, the environment and `config.toml`, in that order.

Keys are those of `config.toml`: top-level keys, and one table for each section class in
`gossipcache.model.config`. In the environment, `store.quota_bytes` is spelled
`GOSSIPCACHE_STORE_QUOTA_BYTES`. This module needs no third-party package, so that the CLI starts
quickly.
"""

import re
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, fields, is_dataclass
from importlib.util import find_spec
from pathlib import PurePath
from typing import Any, Literal
lazy import difflib

from gossipcache.errors import NotPermitted, UnsupportedVersion, UsageError
from gossipcache.model.config import INTERNAL, NodeConfig, TopLevelConfig
from gossipcache.model.hints import format_command
from gossipcache.model.ids import Address, is_ip_address
from gossipcache.model.setting_types import MAX_NAME_BYTES, AbsolutePath, get_parser, is_number
from gossipcache.model.units import format_truncated_list

CONFIG_VERSION = 1
ENV_PREFIX = "GOSSIPCACHE_"

Origin = Literal["flag", "environment", "file", "default"]

# The CLI reads this variable itself, before it loads any setting.
_HOME_VARIABLE = f"{ENV_PREFIX}HOME"

# Kubernetes and Docker define variables such as `GOSSIPCACHE_PORT=tcp://10.0.0.9:7101` for a
# service named `gossipcache`.
_SERVICE_LINK_VALUE = re.compile(r"(tcp|udp|sctp)://")
_SERVICE_LINK_NAME = re.compile(r"_(SERVICE_HOST|PORT)(_|$)")


@dataclass(frozen=True, slots=True)
class Setting:
    """The effective value of one setting, and where it came from."""

    key: str
    value: Any
    origin: Origin
    source: str
    """The environment variable or file that set the value. Empty for flags and defaults."""

    @property
    def json_value(self) -> Any:
        """The value in a form that JSON can represent."""
        if isinstance(self.value, tuple | frozenset):
            return sorted(map(str, self.value))
        return str(self.value) if isinstance(self.value, Address) else self.value

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"value": self.json_value}


@dataclass(frozen=True, slots=True)
class _SettingSpec:
    key: str
    type: Any
    default: Any
    is_internal: bool = False
    """Whether only a flag or the environment can set it. See `model.config.INTERNAL`."""

    @property
    def env_var(self) -> str:
        return ENV_PREFIX + self.key.replace(".", "_").upper()


_SECTIONS: dict[str, Any] = {
    field.name: field.type for field in fields(NodeConfig) if is_dataclass(field.default_factory)
}


def _build_section_specs(prefix: str, section: Any) -> dict[str, _SettingSpec]:
    """Return a specification for each field of the dataclass `section`, keyed by dotted name."""
    specs = {}
    for field in fields(section):
        key = prefix + field.name
        specs[key] = _SettingSpec(key, field.type, field.default, field.metadata == INTERNAL)
    return specs


_SPECS = _build_section_specs("", TopLevelConfig)
for _name, _section in _SECTIONS.items():
    _SPECS |= _build_section_specs(f"{_name}.", _section)


class Settings:
    """A node's effective settings, by key."""

    def __init__(self, resolved: Mapping[str, Setting], ignored: tuple[str, ...] = ()) -> None:
        self._resolved = resolved
        self.ignored = ignored
        """Environment variables that have our prefix but are not settings."""

    def __getitem__(self, key: str) -> Any:
        return self._resolved[key].value

    def __iter__(self) -> Iterator[Setting]:
        return iter(self._resolved.values())

    def list_public(self) -> list[Setting]:
        """Return the settings that users can save in `config.toml`."""
        return [setting for setting in self if is_public_setting(setting.key)]

    def lookup(self, key: str) -> Setting:
        """Return the setting `key`, or raise `UsageError` if there is no such setting."""
        return self._resolved[_find_spec(key).key]

    def origin(self, key: str) -> Origin:
        """Return where the value of `key` came from."""
        return self._resolved[key].origin

    @property
    def warning(self) -> str:
        """A warning about unknown environment variables, or the empty string."""
        if not self.ignored:
            return ""
        suggestions = {variable: _suggest_env_var(variable) for variable in self.ignored}
        names = sorted(self.ignored, key=lambda variable: not suggestions[variable])
        warning = f"ignoring unknown environment variables: {format_truncated_list(names, 3)}"
        closest = " or ".join(sorted(set(suggestions.values()) - {""}))
        return warning + (f"; did you mean {closest}?" if closest else "")

    @property
    def has_cluster_address(self) -> bool:
        """Whether the user configured an address to listen on or to join."""
        return self.origin("listen") != "default" or bool(self["join"])

    @property
    def has_listeners(self) -> bool:
        """Whether the node is configured to listen on anything other than its control socket."""
        keys = ("metrics", "shared_socket", "gateway.listen")
        return self.has_cluster_address or any(self[key] is not None for key in keys)

    def to_json(self) -> dict[str, Any]:
        """Return all values by key, in a form that JSON can represent."""
        return {setting.key: setting.json_value for setting in self}

    def to_node_config(self, home: PurePath, *, host_name: str, networked: bool) -> NodeConfig:
        """Build a `NodeConfig` from these settings.

        If `networked` is false, the listen, join and advertise addresses are left unset.
        """
        return NodeConfig(
            home=home,
            name=self["name"] or _derive_default_node_name(host_name),
            listen=self["listen"] if networked else None,
            join=self["join"] if networked else (),
            advertise=self["advertise"] if networked else None,
            interface=self["interface"],
            roles=self["roles"],
            zone=self["zone"],
            **{name: self._build_section(name, section) for name, section in _SECTIONS.items()},
        )

    def _build_section(self, name: str, section: Any) -> Any:
        return section(**{field.name: self[f"{name}.{field.name}"] for field in fields(section)})


def check_extras(settings: Settings) -> None:
    """Raise `UsageError` if a setting needs an optional package that is not installed."""
    if settings["gateway.s3_origins"] and find_spec("botocore") is None:
        raise UsageError(
            "cannot use gateway.s3_origins: botocore is not installed",
            "install botocore in the node's virtualenv, as in 'pipx inject gossipcache botocore'",
        )


def check_network_settings(settings: Settings, *, in_cluster: bool) -> None:
    """Reject network settings that are insecure or cannot work.

    Raises:
        NotPermitted: If the node would use a non-loopback address without authentication, or
            would send secrets unencrypted.
        UsageError: If it would join nodes that cannot connect back to it, or lacks an extra.
    """
    addresses = [settings["listen"], settings["advertise"], *settings["join"]]
    exposed = [address for address in addresses if address is not None and not address.is_loopback]
    if exposed and not in_cluster:
        raise NotPermitted(
            f"cannot use {exposed[0]}: a standalone node can only use loopback addresses",
            'run "gossipcache cluster init" on one machine, then run the command that it prints'
            " on the others",
        )
    own: Address = settings["advertise"] or settings["listen"]
    # A plain host name may resolve to this machine, whereas `dns:` implies several machines.
    seeds = [seed for seed in settings["join"] if is_ip_address(seed.host) or seed.is_dns]
    remote = [seed for seed in seeds if not seed.is_loopback]
    if remote and own.is_loopback:
        raise UsageError(
            f"cannot join {remote[0]}: this node's address {own.host} is a loopback address",
            f"set listen to this machine's address, such as 0.0.0.0:{remote[0].port}",
        )
    _check_gateway_settings(settings)
    check_extras(settings)


def _check_gateway_settings(settings: Settings) -> None:
    """Require tokens and TLS of a gateway that other machines can reach."""
    gateway: Address | None = settings["gateway.listen"]
    if gateway is None or gateway.is_loopback:
        return
    if settings["gateway.tokens"] is None:
        raise NotPermitted(
            f"cannot serve the gateway on {gateway} without tokens: anyone could read the cache",
            "first run 'gossipcache config set gateway.tokens FILE' with a file of access tokens",
        )
    if settings["gateway.cert"] is None and not settings["insecure_plaintext"]:
        raise NotPermitted(
            f"cannot serve the gateway on {gateway}: tokens and content would be sent unencrypted",
            "first enable TLS with 'gossipcache config set gateway.cert FILE' and"
            " 'gossipcache config set gateway.key FILE',"
            " or run 'gossipcache config set insecure_plaintext true'",
        )


def load_settings(
    flags: Mapping[str, object], environ: Mapping[str, str], config_text: str, config_name: str
) -> Settings:
    """Resolve every setting from its sources.

    Unknown environment variables only cause a warning (`Settings.warning`), because Kubernetes
    sets `GOSSIPCACHE_SERVICE_HOST` and others.

    Args:
        flags: Flag values by key. None, False and empty sequences count as not given.
        environ: The process environment.
        config_text: The contents of `config.toml`.
        config_name: The name of that file, for error messages.

    Raises:
        UsageError: If a value is invalid or the file has an unknown key.
        UnsupportedVersion: If the file has a newer format.
    """
    file_values = parse_config(config_text, config_name)
    for key in file_values:
        _find_spec(key, config_name)
    variables, ignored = _read_environment(environ)
    resolved = {
        key: _resolve_setting(spec, flags, variables, file_values, config_name)
        for key, spec in _SPECS.items()
    }
    return Settings(resolved, ignored)


def load_setting(key: str, environ: Mapping[str, str], config_text: str, config_name: str) -> Any:
    """Return the value of one setting, without checking the others. See `load_settings`."""
    variables, _ = _read_environment(environ)
    file_values = parse_config(config_text, config_name)
    return _resolve_setting(_find_spec(key), {}, variables, file_values, config_name).value


def to_toml_value(key: str, value: object) -> object:
    """Validate `value` and convert it to the form that is stored in `config.toml`.

    Units are preserved as the user typed them. Raises `UsageError` for an unknown key or an invalid
    value.
    """
    setting = Setting(key, _parse_value(_find_spec(key), value, "the command line"), "flag", "")
    is_bare_number = is_number(setting.value) and str(setting.value) == value
    if is_bare_number or isinstance(setting.json_value, list | bool):
        return setting.json_value
    return value


def is_public_setting(key: str) -> bool:
    """Return whether users can save `key` in `config.toml`."""
    return key in _SPECS and not _SPECS[key].is_internal


def is_path_setting(key: str) -> bool:
    """Return whether `key` names a file. Raise `UsageError` if there is no such setting."""
    return get_parser(_find_spec(key).type) is get_parser(AbsolutePath)


def parse_config(text: str, name: str) -> dict[str, object]:
    """Parse the config file into a mapping from dotted keys to unvalidated values."""
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"invalid TOML in {name}: {error}", "fix the syntax error") from error
    version = document.pop("version", CONFIG_VERSION)
    if not isinstance(version, int) or version > CONFIG_VERSION:
        raise UnsupportedVersion(
            f"cannot read {name}: it has version {version!r},"
            f" but this release supports up to {CONFIG_VERSION}"
        )
    values: dict[str, object] = {}
    for key, value in document.items():
        if isinstance(value, dict) and key in _SECTIONS:
            values |= {f"{key}.{inner}": inner_value for inner, inner_value in value.items()}
        else:
            values[key] = value
    return values


def _resolve_setting(
    spec: _SettingSpec,
    flags: Mapping[str, object],
    variables: Mapping[str, str],
    file_values: Mapping[str, object],
    config_name: str,
) -> Setting:
    flag = flags.get(spec.key)
    if flag not in (None, (), []) and flag is not False:
        return Setting(spec.key, _parse_value(spec, flag, "the command line"), "flag", "")
    if spec.env_var in variables:
        value = _parse_value(spec, variables[spec.env_var], spec.env_var)
        return Setting(spec.key, value, "environment", spec.env_var)
    if spec.key in file_values:
        value = _parse_value(spec, file_values[spec.key], config_name)
        return Setting(spec.key, value, "file", config_name)
    return Setting(spec.key, spec.default, "default", "")


def _parse_value(spec: _SettingSpec, value: object, source: str) -> Any:
    parse = get_parser(spec.type)
    try:
        return parse(value)
    except UsageError as error:
        raise UsageError(f"{spec.key} in {source}: {error.message}", error.hint) from error
    except (TypeError, ValueError, OverflowError) as error:
        raise UsageError(f"{spec.key} in {source}: invalid value: {value!r}") from error


def _read_environment(environ: Mapping[str, str]) -> tuple[dict[str, str], tuple[str, ...]]:
    """Return the environment variables that match a setting, and the names of unknown ones."""
    known = {spec.env_var for spec in _SPECS.values()}
    values: dict[str, str] = {}
    ignored: list[str] = []
    for variable, value in environ.items():
        if not variable.startswith(ENV_PREFIX) or not value:
            continue
        if variable in known and not _is_container_link_variable(variable, value):
            values[variable] = value
        elif variable != _HOME_VARIABLE:
            ignored.append(variable)
    return values, tuple(sorted(ignored))


def _is_container_link_variable(variable: str, value: str) -> bool:
    """Return whether the container engine, rather than the user, set `variable`."""
    # Docker's legacy links set `GOSSIPCACHE_NAME=/web/gossipcache`.
    is_link_name = variable == f"{ENV_PREFIX}NAME" and value.startswith("/")
    return is_link_name or _SERVICE_LINK_VALUE.match(value) is not None


def _find_spec(key: str, file_name: str = "") -> _SettingSpec:
    """Return the declaration of `key`, or raise `UsageError` with a suggestion."""
    if is_public_setting(key):
        return _SPECS[key]
    matches = difflib.get_close_matches(key, filter(is_public_setting, _SPECS), n=1)
    suggestion = f"did you mean '{matches[0]}'?" if matches else None
    if file_name:
        hint = suggestion or f"run {format_command('config unset', key)}"
        raise UsageError(f"unknown setting in {file_name}: {key}", hint)
    raise UsageError(f"unknown setting: {key}", suggestion or "run 'gossipcache config show'")


def _suggest_env_var(variable: str) -> str:
    """Return the known variable name closest to `variable`, or an empty string if none is close."""
    known = [spec.env_var for spec in _SPECS.values()]
    if variable in known or _SERVICE_LINK_NAME.search(variable):
        return ""
    return next(iter(difflib.get_close_matches(variable, known, n=1, cutoff=0.85)), "")


def _derive_default_node_name(host_name: str) -> str:
    """Return the first label of the host name, truncated to the limit for node names."""
    return host_name.partition(".")[0].encode()[:MAX_NAME_BYTES].decode(errors="ignore") or "node"
