"""Read the saved samples of every struct and encoding, and derive the saved values again."""

import json
from base64 import b64decode
from typing import Any

import cbor2
import pytest
from msgspec import Struct

from gossipcache import __version__
from gossipcache.errors import ProtocolError
from gossipcache.protocol import codec
from tests.compatibility.declarations import describe_declarations
from tests.compatibility.derivations import DERIVATIONS, find_labels
from tests.compatibility.encodings import ENCODINGS, VALUES
from tests.compatibility.encodings.sample import to_json
from tests.compatibility.entries import describe_entries
from tests.compatibility.releases import ADVICE, RELEASES, RELEASES_DIRECTORY
from tests.compatibility.save import describe_structs
from tests.compatibility.structs import find_structs, list_fields


def load_json(release: str, name: str) -> dict[str, Any]:
    return dict(json.loads((RELEASES_DIRECTORY / release / name).read_text()))


def is_extension(new: Any, old: Any) -> bool:
    """Return whether a reader of `old` would find all of it in `new`, at the same places."""
    if isinstance(new, dict) and isinstance(old, dict):
        return all(key in new and is_extension(new[key], old[key]) for key in old)
    if isinstance(new, list) and isinstance(old, list):
        return len(new) >= len(old) and all(map(is_extension, new, old, strict=False))
    return bool(type(new) is type(old) and new == old)


def find_break(kind: type[Struct] | None, saved: dict[str, Any]) -> str | None:
    """Return how `kind` has broken with its `saved` fields and samples, if it has."""
    if kind is None:
        return "it is gone"
    fields = list_fields(kind)
    # A sample cannot tell apart two fields of one type, so we compare the names too.
    if kind.__struct_config__.array_like and not is_extension(fields, saved["fields"]):
        return f"its fields are {fields}, which does not start with {saved['fields']}"
    for sample in map(bytes.fromhex, saved["samples"]):
        try:
            value = codec.decode(sample, kind)
        except ProtocolError as error:
            return f"its sample is refused: {error.message}"
        if not is_extension(cbor2.loads(codec.encode(value)), cbor2.loads(sample)):
            return "its sample is encoded differently"
    return None


def list_breaks(saved_structs: dict[str, Any]) -> list[str]:
    structs = find_structs()
    breaks = []
    for name, saved in saved_structs.items():
        cause = find_break(structs.get(name), saved)
        if cause is not None:
            breaks.append(f"{name}: {cause}")
    return breaks


def test_current_version_has_samples() -> None:
    assert __version__ in RELEASES, "run python -m tests.compatibility.save, and commit the result"


def test_samples_can_be_made_of_every_struct() -> None:
    assert list_breaks(describe_structs()) == []


@pytest.mark.parametrize("release", RELEASES)
def test_structs_read_and_write_saved_samples(release: str) -> None:
    breaks = list_breaks(load_json(release, "structs.json"))
    assert not breaks, "\n".join([*breaks, ADVICE.format(release=release)])


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", DERIVATIONS)
def test_derivation_yields_saved_value(release: str, name: str) -> None:
    saved, value = load_json(release, "derivations.json"), DERIVATIONS[name]()
    assert value == saved.get(name, value), ADVICE.format(release=release)


@pytest.mark.parametrize("release", RELEASES)
def test_saved_labels_are_still_in_use(release: str) -> None:
    missing = set(load_json(release, "derivations.json")["labels"]) - find_labels()
    assert not missing, ADVICE.format(release=release)


def list_samples(file: str) -> list[Any]:
    """Return a test case for each saved sample, so that none is dropped by renaming it."""
    return [
        pytest.param(release, name, saved, id=f"{release}-{name}")
        for release in RELEASES
        for name, saved in load_json(release, file).items()
    ]


def check_extends(release: str, file: str, found: dict[str, Any]) -> None:
    breaks = [
        f"{name}: was {saved}, is {found.get(name, 'gone')}"
        for name, saved in load_json(release, file).items()
        if not is_extension(found.get(name), saved)
    ]
    assert not breaks, "\n".join([*breaks, ADVICE.format(release=release)])


def test_every_encoding_has_sample() -> None:
    advice = "run python -m tests.compatibility.save, and commit the result"
    assert ENCODINGS.keys() == load_json(__version__, "encodings.json").keys(), advice
    assert VALUES.keys() == load_json(__version__, "values.json").keys(), advice


@pytest.mark.parametrize(("release", "name", "saved"), list_samples("encodings.json"))
def test_encoding_keeps_its_meaning(release: str, name: str, saved: dict[str, Any]) -> None:
    encoding = ENCODINGS[name]
    try:
        assert is_extension(to_json(encoding.read(b64decode(saved["data"]))), saved["meaning"])
        assert is_extension(to_json(encoding.read(encoding.write())), saved["meaning"])
    except Exception as error:
        error.add_note(ADVICE.format(release=release))
        raise


@pytest.mark.parametrize(("release", "name", "saved"), list_samples("values.json"))
def test_value_equals_saved_one(release: str, name: str, saved: Any) -> None:
    assert to_json(VALUES[name]()) == saved, ADVICE.format(release=release)


@pytest.mark.parametrize("release", RELEASES)
def test_declarations_keep_saved_limits_and_names(release: str) -> None:
    check_extends(release, "declarations.json", to_json(describe_declarations()))


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_node_stores_saved_entries(release: str) -> None:
    check_extends(release, "entries.json", describe_entries())
