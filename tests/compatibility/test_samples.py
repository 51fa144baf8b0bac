"""Read the saved samples of every message, statement and row, and derive the saved values again."""

from __future__ import annotations

import json
from typing import Any

import cbor2
import pytest
from msgspec import Struct

from gossipcache import __version__
from gossipcache.errors import ProtocolError
from gossipcache.protocol import codec
from tests.compatibility.derivations import DERIVATIONS, find_labels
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
        return len(new) >= len(old) and all(map(is_extension, new, old))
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
