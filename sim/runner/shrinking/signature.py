"""Normalize violation messages so that failures can be compared across runs."""

from __future__ import annotations

import re

_TIMESTAMP = re.compile(r"^\d+(\.\d+)? s: ")
_WAITING = re.compile(r"; waiting: .*", re.DOTALL)
_QUOTED = re.compile(r"'[^']*'|\"[^\"]*\"")
_BRACKETED = re.compile(r"\([^()]*\)|\[[^][]*\]|\{[^{}]*\}")
_HEX = re.compile(r"\b(?=[0-9a-f]*\d)[0-9a-f]{8,}\b")
_NODE = re.compile(r"\bn\d+\b")
_NUMBER = re.compile(r"\d+(\.\d+)?")


def violation_signature(violation: str) -> str:
    """Strip the timestamp, names, lists and numbers from a violation message.

    Two violations have the same signature if and only if they concern the same invariant.

    >>> violation_signature("12.500 s: deleted task 'report.csv' reappeared on n3")
    'deleted task … reappeared on n'
    """
    text = _WAITING.sub("", _TIMESTAMP.sub("", violation))
    text = _QUOTED.sub("…", text)
    while (shorter := _BRACKETED.sub("…", text)) != text:
        text = shorter
    text = _NUMBER.sub("#", _NODE.sub("n", _HEX.sub("…", text)))
    return " ".join(text.split())
