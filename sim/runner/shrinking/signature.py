"""Normalize violation messages so that failures can be compared across runs."""

import re

_TIMESTAMP_PREFIX_RE = re.compile(r"^\d+(\.\d+)? s: ")
_WAITING_TASKS_RE = re.compile(r"; waiting: .*", re.DOTALL)
_QUOTED_TEXT_RE = re.compile(r"'[^']*'|\"[^\"]*\"")
_BRACKETED_TEXT_RE = re.compile(r"\([^()]*\)|\[[^][]*\]|\{[^{}]*\}")
_HEX_ID_RE = re.compile(r"\b(?=[0-9a-f]*\d)[0-9a-f]{8,}\b")
_NODE_NAME_RE = re.compile(r"\bn\d+\b")
_NUMBER_RE = re.compile(r"\d+(\.\d+)?")


def violation_signature(violation: str) -> str:
    """Strip the timestamp, names, lists and numbers from a violation message.

    Two violations have the same signature if and only if they concern the same invariant.

    >>> violation_signature("12.500 s: deleted task 'report.csv' reappeared on n3")
    'deleted task … reappeared on n'
    """
    text = _WAITING_TASKS_RE.sub("", _TIMESTAMP_PREFIX_RE.sub("", violation))
    text = _QUOTED_TEXT_RE.sub("…", text)
    while (shorter := _BRACKETED_TEXT_RE.sub("…", text)) != text:
        text = shorter
    text = _NUMBER_RE.sub("#", _NODE_NAME_RE.sub("n", _HEX_ID_RE.sub("…", text)))
    return " ".join(text.split())
