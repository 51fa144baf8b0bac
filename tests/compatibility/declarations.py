"""The limits and names that both sides have to agree on, and that no small sample would reach.

A lower limit refuses what an older node sends. A higher one sends what an older node refuses.
"""

import importlib
import inspect
from pathlib import Path
from typing import Any, get_args

import msgspec.inspect as types
from msgspec import NODEFAULT

from gossipcache import errors
from gossipcache.home import settings
from gossipcache.home.directory import Home
from gossipcache.protocol.messages.membership import Datagram
from gossipcache.protocol.messages.rpc import RpcEnvelope
from gossipcache.protocol.messages.transfer import PieceMessage
from tests.compatibility.structs import find_structs

_CONSTANTS = {
    "admin.admission": "ENROLLMENT_ALPN",
    "admin.user_command": "_COMMAND_HEADER _PROFILE_LINE",
    "dht.membership.member": "MAX_MEMBER_RECORD_BYTES",
    "dht.membership.snapshot": "SNAPSHOT_FILE_NAME",
    "dht.records.acceptor": "_STATE_KEY",
    "dht.records.wal": "_PROBE_KEY",
    "dht.ring": "VNODES_PER_NODE RECORD_REPLICAS",
    "gateway.mirror.names": "PRIVATE_TAG",
    "home.directory": "CONTROL_SOCKET _PER_HOST_PREFIX",
    "net.aead_stream": "MAX_RECORD_BYTES",
    "net.tls": """_ALPN_CONTROL _ALPN_JOIN _ALPN_PIECES _ALPN_CLEAR_PIECES _ALPN_UPLOAD
        _ALPN_CLEAR_UPLOAD _PURPOSE_BY_ALPN""",
    "net.websocket": "WEBSOCKET_PATH",
    "protocol.blob": "LEAF_BYTES MAX_LEAVES",
    "protocol.codec": "MAX_MESSAGE_BYTES MAX_NESTING_DEPTH",
    "protocol.index": "MAX_INDEX_BYTES",
    "protocol.layout": "MAX_LISTING_BYTES",
    "protocol.listing": "MAX_DIRECTORIES MAX_COMPONENTS MAX_NAME_BYTES",
    "protocol.manifest": """MAX_MANIFEST_BYTES MAX_TOMBSTONE_BYTES MAX_RENEWAL_BYTES
        MAX_PATCH_FRACTION MAX_SMALL_PIECE_COUNT SMALL_PIECE_THRESHOLD_BYTES _RETENTION_ORDER""",
    "protocol.messages.enrollment": "JOIN_DOMAIN MAX_ENROLLMENT_MESSAGE_BYTES",
    "protocol.messages.rpc": "MAX_HELLO_BYTES",
    "protocol.messages.schedule": "STRIPE_COUNT",
    "protocol.messages.transfer": "MAX_OUTSTANDING_REQUESTS",
    "protocol.policy": "MAX_POLICY_BYTES",
    "protocol.versions": "MAX_COUNTER_LEAD_MS",
    "system.journal": "MAX_VALUE_BYTES",
    "system.zstandard": "_MAX_WINDOW_LOG",
    "transfer.patch.codecs": "MIN_BYTES_PER_SPARSE_CHANGE",
    "transfer.patch.layout": "MAX_UNITS_PER_LEAF",
    "transfer.store.catalog": "_BLOB _TASK _DELETION _INITIALIZED",
}
_BOUNDS = ("ge", "gt", "le", "lt", "multiple_of", "min_length", "max_length", "pattern")


def describe_declarations() -> dict[str, Any]:
    """Return the declarations by name. A set is a dictionary here, so that it may grow."""
    found: dict[str, Any] = {}
    for path, names in _CONSTANTS.items():
        module = importlib.import_module(f"gossipcache.{path}")
        found |= {f"{path}.{name}": getattr(module, name) for name in names.split()}
    for name, kind in find_structs().items():
        found[name] = _describe_fields(kind)
    for name, union in (
        ("datagrams", Datagram),
        ("envelopes", RpcEnvelope),
        ("piece messages", PieceMessage),
    ):
        found[name] = dict.fromkeys(kind.__struct_config__.tag for kind in get_args(union))
    classes = inspect.getmembers(errors, inspect.isclass)
    found["error codes"] = {
        name: kind.code for name, kind in classes if issubclass(kind, errors.GossipcacheError)
    }
    found["settings"] = dict.fromkeys(filter(settings.is_public_setting, settings._SPECS))
    paths = vars(Home(Path("/home"))).values()
    found["files of a home"] = dict.fromkeys(path.name for path in paths if isinstance(path, Path))
    return found


def _describe_fields(kind: type) -> dict[str, Any]:
    info = types.type_info(kind)
    assert isinstance(info, types.StructType)
    assert not info.forbid_unknown_fields, f"{kind} would refuse the fields of a later release"
    fields: dict[str, Any] = {}
    for position, field in enumerate(info.fields):
        default = [] if field.default is NODEFAULT else [field.default]
        key = str(position) if info.array_like else field.encode_name
        # The name shows if two fields of a map have swapped their keys.
        name = [] if field.name == field.encode_name else [field.name]
        fields[key] = [_describe_type(field.type), *name, *default]
    return fields


def _describe_type(info: types.Type) -> str:
    match info:
        case types.Metadata():
            return _describe_type(info.type)
        case types.UnionType():
            return " | ".join(sorted(set(map(_describe_type, info.types))))
        case types.VarTupleType() | types.ListType():
            text = f"[{_describe_type(info.item_type)}]"
        case types.TupleType():
            text = f"({', '.join(map(_describe_type, info.item_types))})"
        case _:
            text = type(info).__name__.removesuffix("Type")
    for bound in _BOUNDS:
        if getattr(info, bound, None) is not None:
            text += f" {bound}={getattr(info, bound)}"
    return text
