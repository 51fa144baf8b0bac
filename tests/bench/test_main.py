"""Tests for the list of benchmarks."""

import re
from pathlib import Path

from bench.__main__ import BENCHMARKS

ROOT = Path(__file__).resolve().parents[2]
CITING_FILES = ("*.md", "bench/*.md", "docs/**/*.md", "sim/**/*.py", "tests/**/*.py")


def test_benchmarks_are_those_that_are_published_or_cited() -> None:
    cited = set()
    for pattern in CITING_FILES:
        for path in ROOT.glob(pattern):
            cited.update(re.findall(r"python -m bench ([a-z0-9-]+)", path.read_text()))
    assert cited - {"list"} == BENCHMARKS.keys()
