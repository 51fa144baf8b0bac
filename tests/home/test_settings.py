"""Tests for the declaration, precedence and validation of settings."""

import subprocess
import sys
from dataclasses import dataclass
from pathlib import PurePath

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossipcache.errors import NotPermitted, UnsupportedVersion, UsageError
from gossipcache.home import settings as settings_module
from gossipcache.home.settings import Settings, check_network_settings, load_settings, to_toml_value
from gossipcache.model.ids import Address
from gossipcache.model.setting_types import Duration, PositiveCount, Size, get_parser
from gossipcache.model.units import format_size, parse_duration, parse_size


def load(text: str = "", environ: dict[str, str] | None = None, **flags: object) -> Settings:
    return load_settings(flags, environ or {}, text, "config.toml")


@dataclass(frozen=True)
class ExampleSection:
    """A section whose field names suggest the wrong types."""

    verbose: bool = True
    greeting_s: str = "hello"
    limit: Size | None = None
    delay_bytes: Duration = 1.0
    retry_rate: PositiveCount = 1


def test_setting_is_parsed_by_declared_type(monkeypatch: pytest.MonkeyPatch) -> None:
    specs = settings_module._SPECS | settings_module._build_section_specs(
        "example.", ExampleSection
    )
    monkeypatch.setattr(settings_module, "_SPECS", specs)
    monkeypatch.setitem(settings_module._SECTIONS, "example", ExampleSection)
    assert load()["example.verbose"] is True

    text = "[example]\ngreeting_s = 'hi'\nlimit = '1KiB'\ndelay_bytes = '2m'\nretry_rate = 3"
    settings = load(text, {"GOSSIPCACHE_EXAMPLE_VERBOSE": "off"})
    section = settings._build_section("example", ExampleSection)
    assert section == ExampleSection(False, "hi", 1024, 120.0, 3)


def test_get_parser_rejects_number_without_unit() -> None:
    with pytest.raises(TypeError):
        get_parser(int)


def test_every_setting_has_supported_type() -> None:
    for spec in settings_module._SPECS.values():
        assert callable(get_parser(spec.type))


def test_precedence_is_flag_environment_file_default() -> None:
    text, environ = 'name = "file"', {"GOSSIPCACHE_NAME": "environment"}
    assert load()["name"] is None
    assert load(text)["name"] == "file"
    assert load(text, environ)["name"] == "environment"
    assert load(text, environ, name="flag")["name"] == "flag"


def test_setting_records_origin() -> None:
    settings = load('name = "file"', {"GOSSIPCACHE_LISTEN": "127.0.0.1:7101"}, log_level="debug")
    origins = {setting.key: (setting.origin, setting.source) for setting in settings}
    assert origins["name"] == ("file", "config.toml")
    assert origins["listen"] == ("environment", "GOSSIPCACHE_LISTEN")
    assert origins["log_level"] == ("flag", "")
    assert origins["join"] == ("default", "")


@pytest.mark.parametrize("flag", ["none", "0", 0])
def test_flag_removes_rate_limit_set_in_file(flag: object) -> None:
    text, key = "[transfer]\nupload_rate = '1MiB/s'", "transfer.upload_rate"
    started = load_settings({key: flag}, {}, text, "config.toml")
    assert started[key] is None
    saved = f"[transfer]\nupload_rate = {to_toml_value(key, flag)!r}"
    assert load(saved)[key] is None


def test_section_values_are_parsed_with_units() -> None:
    text = """
    version = 1
    join = ["127.0.0.1:1", "[::1]:2"]
    [store]
    quota_bytes = "1.5GB"
    idle_ttl_s = "7d"
    [transfer]
    upload_rate = "100MiB/s"
    download_rate = "none"
    max_uploads = 16
    """
    config = load(text).to_node_config(PurePath("/h"), host_name="box.example", networked=True)
    assert config.store.quota_bytes == 1_500_000_000
    assert config.store.idle_ttl_s == 7 * 86400
    assert config.transfer.upload_rate == 100 * 2**20
    assert (config.transfer.download_rate, config.transfer.max_uploads) == (None, 16)
    assert config.join == (Address("127.0.0.1", 1), Address("::1", 2))
    assert config.name == "box"


def test_environment_sets_lists_and_section_keys() -> None:
    environ = {
        "GOSSIPCACHE_JOIN": "127.0.0.1:1, 127.0.0.1:2",
        "GOSSIPCACHE_STORE_QUOTA_BYTES": "64KiB",
        "GOSSIPCACHE_HOME": "/elsewhere",
        "PATH": "/bin",
    }
    settings = load("", environ)
    assert len(settings["join"]) == 2
    assert load(join=("127.0.0.1:1,127.0.0.1:2",))["join"] == settings["join"]
    assert settings["store.quota_bytes"] == 65536


def test_node_config_has_no_addresses_when_not_networked() -> None:
    settings = load('listen = "127.0.0.1:1"\njoin = ["127.0.0.1:2"]')
    config = settings.to_node_config(PurePath("/h"), host_name="box", networked=False)
    assert config.listen is None
    assert config.join == ()


@pytest.mark.parametrize(
    ("text", "fragment"),
    [
        ("nmae = 'x'", "nmae"),
        ("[swim]\nprobe = 1", "swim.probe"),
        ("[swimm]\nx = 1", "swimm"),
        ("listen = 'nowhere'", "nowhere"),
        ("roles = ['king']", "role"),
        ("log_level = 'loud'", "loud"),
        ("name = 7", "name"),
        ("[store]\nquota_bytes = '12 parsecs'", "parsecs"),
        ("[transfer]\nupload_rate = '12/s'", "transfer.upload_rate"),
        ("[transfer]\nupload_rate = 'fast'", "fast"),
        ("[store]\nquota_bytes = inf", "store.quota_bytes"),
        ("[transfer]\nmax_uploads = 0", "transfer.max_uploads"),
        ("[records]\nreplicas = 0", "records.replicas"),
        ("insecure_plaintext = 'perhaps'", "perhaps"),
        ("= broken", "TOML"),
    ],
)
def test_error_names_file_and_invalid_value(text: str, fragment: str) -> None:
    with pytest.raises(UsageError, match=fragment) as caught:
        load(text)
    assert "config.toml" in caught.value.message
    assert caught.value.hint


@pytest.mark.parametrize("key", ["swim.probe_interval_s", "forget_members"])
def test_internal_parameter_is_not_a_setting(key: str) -> None:
    assert load("", {f"GOSSIPCACHE_{key.replace('.', '_').upper()}": "1"})[key] == 1
    assert key not in [setting.key for setting in load("").list_public()]
    with pytest.raises(UsageError):
        load(f'{key} = "1"')


def test_zone_must_be_short_and_printable() -> None:
    assert load("zone = 'rack 7'")["zone"] == "rack 7"
    assert load("")["zone"] == ""
    for zone in ("z" * 33, "ü" * 17, "a\\u001bb"):
        with pytest.raises(UsageError, match="32 bytes"):
            load(f'zone = "{zone}"')


def test_misspelled_key_gets_suggestion() -> None:
    with pytest.raises(UsageError) as caught:
        load("listne = '127.0.0.1:1'")
    assert "'listen'" in caught.value.hint


def test_service_link_variables_are_ignored_with_warning() -> None:
    environ = {
        "GOSSIPCACHE_SERVICE_HOST": "10.0.0.9",
        "GOSSIPCACHE_SERVICE_PORT": "7101",
        "GOSSIPCACHE_PORT": "tcp://10.0.0.9:7101",
        "GOSSIPCACHE_PORT_7101_TCP_ADDR": "10.0.0.9",
        "GOSSIPCACHE_METRICS": "tcp://10.0.0.9:80",
        "GOSSIPCACHE_NAME": "/web/gossipcache",
    }
    settings = load("", environ)
    assert settings["metrics"] is None
    assert settings["name"] is None
    assert "and 3 more" in settings.warning
    assert "did you mean" not in settings.warning


def test_misspelled_variable_is_listed_first_with_suggestion() -> None:
    service = {f"GOSSIPCACHE_PORT_{port}_TCP": "tcp://10.0.0.9:1" for port in range(9)}
    settings = load("", service | {"GOSSIPCACHE_STORE_QOUTA_BYTES": "1GiB"})
    assert ": GOSSIPCACHE_STORE_QOUTA_BYTES," in settings.warning
    assert "GOSSIPCACHE_STORE_QUOTA_BYTES" in settings.warning


def test_empty_variable_is_ignored() -> None:
    settings = load("", {"GOSSIPCACHE_NAME": "", "GOSSIPCACHE_UNKNOWN": ""})
    assert settings["name"] is None
    assert not settings.warning


def test_newer_config_version_is_rejected() -> None:
    with pytest.raises(UnsupportedVersion, match="version 2"):
        load("version = 2\nunheard_of = 1")


@pytest.mark.parametrize(
    "text",
    ['listen = "0.0.0.0:7101"', 'join = ["10.0.0.1:7101"]', 'advertise = "10.0.0.1:7101"'],
)
def test_non_loopback_address_requires_cluster(text: str) -> None:
    with pytest.raises(NotPermitted) as caught:
        check_network_settings(load(text), in_cluster=False)
    assert "cluster init" in caught.value.hint
    check_network_settings(load(text, advertise="10.0.0.1:7101"), in_cluster=True)


@pytest.mark.parametrize("host", ["node example", "0.0.0.0", "224.0.0.1"])
def test_advertise_requires_unicast_ip_address(host: str) -> None:
    with pytest.raises(UsageError) as caught:
        load(f'advertise = "{host}:7101"')
    assert host in caught.value.message


def test_host_name_starting_with_127_is_not_loopback() -> None:
    with pytest.raises(NotPermitted):
        check_network_settings(load('listen = "127.example.com:7101"'), in_cluster=False)


@pytest.mark.parametrize("seed", ["10.0.0.1:7101", "dns:gossipcache:7101"])
def test_remote_seed_is_rejected_when_listening_on_loopback(seed: str) -> None:
    with pytest.raises(UsageError, match=r"127\.0\.0\.1.*loopback") as caught:
        check_network_settings(load(join=[seed]), in_cluster=True)
    assert "0.0.0.0:7101" in caught.value.hint
    tunnel = load(join=["10.0.0.1:7101"], advertise="10.0.0.2:7101")
    check_network_settings(tunnel, in_cluster=True)
    check_network_settings(load(join=["127.0.0.1:7101"]), in_cluster=True)


def test_public_gateway_requires_tokens_and_tls() -> None:
    outside = '[gateway]\nlisten = "0.0.0.0:7811"\n'
    with pytest.raises(NotPermitted, match=r"gateway\.tokens"):
        check_network_settings(load(outside, insecure_plaintext=True), in_cluster=True)
    with pytest.raises(NotPermitted, match=r"gateway\.cert"):
        check_network_settings(load(outside + 'tokens = "/tokens"'), in_cluster=True)
    check_network_settings(
        load(outside + 'tokens = "/tokens"\ncert = "/cert.pem"'), in_cluster=True
    )
    check_network_settings(load('[gateway]\nlisten = "[::1]:7811"'), in_cluster=True)


@pytest.mark.parametrize(
    ("text", "count"),
    [("0", 0), ("4096", 4096), ("64KiB", 65536), ("64k", 65536), ("1.5GB", 1_500_000_000),
     ("10 MiB", 10 * 2**20), ("1TiB", 2**40)],
)  # fmt: skip
def test_parse_size_accepts_units(text: str, count: int) -> None:
    assert parse_size(text) == count


@pytest.mark.parametrize("text", ["", "-1", "1e9", "KiB", "1 parsec", "nan", "9" * 30, "１"])
def test_parse_size_rejects_invalid_text(text: str) -> None:
    with pytest.raises(UsageError):
        parse_size(text)


def test_parse_duration_accepts_units_and_rejects_overflow() -> None:
    assert [parse_duration(text) for text in ("30s", "10m", "2h", "7d", "500ms", "0", "1.5")] == [
        30, 600, 7200, 604800, 0.5, 0, 1.5,
    ]  # fmt: skip
    with pytest.raises(UsageError):
        parse_duration("200000d")


@given(st.integers(0, 2**62))
def test_size_round_trips_through_text(count: int) -> None:
    assert parse_size(str(count)) == count
    assert format_size(count)[-1] == "B"


def test_settings_module_imports_no_heavy_packages() -> None:
    code = "import sys, gossipcache.home.settings; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert not {"trio", "msgspec", "nacl", "cbor2", "click"} & set(loaded.stdout.split())


def test_s3_origins_are_refused_when_botocore_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = load('[gateway]\ns3_origins = ["https://s3.example.com/bucket"]')
    check_network_settings(settings, in_cluster=False)
    monkeypatch.setitem(sys.modules, "botocore", None)
    check_network_settings(load(), in_cluster=False)
    with pytest.raises(UsageError):
        check_network_settings(settings, in_cluster=False)


def test_name_is_shortened_and_stays_distinct_when_kubernetes_node_name_is_long():
    hosts = [f"worker.{'pool-' * 30}{zone}.internal" for zone in "ab"]
    first, second = (load_settings({"name": host}, {}, "", "")["name"] for host in hosts)
    assert first != second
    assert first.startswith("worker.pool-")
    assert len(first) == 64
