"""A change to the requests for entries needs a new `API_REVISION`, or builds mix unnoticed."""

import hashlib
from typing import get_args

import msgspec.inspect as types

from gossipcache.daemon.handlers.routes import HANDLERS
from gossipcache.model.version import API_REVISION

FINGERPRINTS = {1: "68bb247c64fd2bc9", 2: "11685f55c45fdb0b", 3: "4636cb7e6f4891b7"}
"""Add an entry for each revision, and never change one."""


def list_fields(info, seen):
    """Yield the names of all fields that are reachable from a type, with those of their structs."""
    if isinstance(info, types.StructType):
        if info.cls in seen:
            return
        seen.add(info.cls)
        for field in info.fields:
            yield f"{info.cls.__name__}.{field.encode_name}"
            yield from list_fields(field.type, seen)
    for attribute in ("type", "item_type", "value_type"):
        if isinstance(getattr(info, attribute, None), types.Type):
            yield from list_fields(getattr(info, attribute), seen)
    for member in getattr(info, "types", ()):
        yield from list_fields(member, seen)


def test_revision_is_raised_when_requests_or_results_change():
    lines, seen = [], set()
    for request in (request for request in HANDLERS if request.is_queued):
        lines.append(request.route)
        for kind in (request, *get_args(request.__orig_bases__[0])):
            lines += list_fields(types.type_info(kind), seen)
    fingerprint = hashlib.sha256("\n".join(sorted(lines)).encode()).hexdigest()[:16]
    assert fingerprint == FINGERPRINTS[API_REVISION]
