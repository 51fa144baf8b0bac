"""Tests for the matching of `--include` and `--exclude` patterns."""

from __future__ import annotations

import pytest

from gossipcache.model.path_filter import PathFilter, Patterns

PATHS = ["a.json", "b.bin", "logs/a.json", "sub/logs/c.txt"]


@pytest.mark.parametrize(
    ("include", "exclude", "expected"),
    [
        ((), (), PATHS),
        ("*.json", (), ["a.json", "logs/a.json"]),
        ("a.json", (), ["a.json", "logs/a.json"]),
        ("/a.json", (), ["a.json"]),
        ("./a.json", (), ["a.json"]),
        ("logs/", (), ["logs/a.json", "sub/logs/c.txt"]),
        ("sub/*.txt", (), ["sub/logs/c.txt"]),
        (["*.json", "*.bin"], "logs", ["a.json", "b.bin"]),
        ((), "sub/logs", ["a.json", "b.bin", "logs/a.json"]),
        ("*.JSON", (), []),
        ("", (), []),
    ],
)
def test_filter_selects_matching_paths(
    include: Patterns, exclude: Patterns, expected: list[str]
) -> None:
    path_filter = PathFilter.from_patterns(include, exclude)
    assert list(filter(path_filter.is_selected, PATHS)) == expected
