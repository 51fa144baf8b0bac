"""Tests that JSON, metrics and logs say `name` and `entry`, not the protocol's `cid` and `task`."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

import gossipcache
from gossipcache import requests
from gossipcache.model import results

ROOT = Path(__file__).parents[1]
INTERNAL_WORD = re.compile(r"(?<![a-z])(cid|task)s?(?![a-z])", re.IGNORECASE)
FIELD_WRITERS = ("print_result", "format_json", "log_event", "log_task_event")
"""The functions whose keyword arguments become JSON keys or log fields."""


def iter_result_keys() -> Iterator[str]:
    for value in vars(results).values():
        if isinstance(value, type) and issubclass(value, msgspec.Struct):
            yield from value.__struct_encode_fields__


def iter_request_words() -> Iterator[str]:
    for value in vars(requests).values():
        if isinstance(value, type) and hasattr(value, "route"):
            assert issubclass(value, requests.Request)
            yield value.route
            yield value.result_key
            yield from requests._find_parameter_parents(value)


def iter_metric_descriptions() -> Iterator[str]:
    """Yield the lines of the reference, which is generated from the names, labels and help."""
    yield from (ROOT / "docs/reference/metrics.md").read_text().splitlines()


def iter_literal_keys() -> Iterator[str]:
    """Yield the keys that are spelled out in the source, as those of log fields are."""
    for path in Path(gossipcache.__file__).parent.rglob("*.py"):
        if path == Path(requests.__file__):
            continue  # It maps the internal words to the public ones.
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Dict):
                yield from (str(key.value) for key in node.keys if isinstance(key, ast.Constant))
            elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(FIELD_WRITERS):
                yield from (keyword.arg for keyword in node.keywords if keyword.arg)


@pytest.mark.slow
def test_public_names_avoid_internal_words() -> None:
    names = [
        *iter_result_keys(),
        *iter_request_words(),
        *iter_metric_descriptions(),
        *iter_literal_keys(),
    ]
    assert [name for name in names if INTERNAL_WORD.search(name)] == []
