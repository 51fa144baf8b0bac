"""Shared field types. A listing needs them, and must load neither requests nor signatures."""

from typing import Annotated, Any

from msgspec import Meta

MAX_INT64 = 2**63 - 1
Mtime = Annotated[int, Meta(ge=-MAX_INT64, le=MAX_INT64)]
Digest = Annotated[bytes, Meta(min_length=32, max_length=32)]
JsonObject = dict[str, Any]
