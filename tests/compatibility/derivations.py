"""The values that every release has to derive alike, since no message or file states them."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gossipcache
from gossipcache.dht.ring import Ring
from gossipcache.model.config import TransferConfig
from gossipcache.model.ids import derive_node_id, derive_task_id
from gossipcache.protocol.blob import BlobInfo, choose_leaf_size, choose_piece_size
from gossipcache.protocol.layout import Layout
from gossipcache.protocol.listing import FileEntry
from gossipcache.protocol.signing import Identity
from gossipcache.transfer.merkle import DigestTree, hash_leaf

_KEY = Identity(bytes(range(32)))
_LEAF_BYTES = TransferConfig().leaf_size_bytes
_LABEL_PATTERN = re.compile(r'b"(gossipcache[/ -][^"]*)"|"(gossipcache[\w-]*/\d+)"')
_SAME_BUILD_PACKAGES = ("sending", "ssh")


def find_labels() -> set[str]:
    """Return the domain separators, personalizations and ALPN ids in the source code."""
    labels = set()
    for path in Path(gossipcache.__file__).parent.rglob("*.py"):
        if path.parent.name not in _SAME_BUILD_PACKAGES:
            labels |= {"".join(groups) for groups in _LABEL_PATTERN.findall(path.read_text())}
    return labels


def _derive_blob_id() -> str:
    digests = b"".join(hash_leaf(number.to_bytes(2)) for number in range(1500))
    return BlobInfo(1500 * _LEAF_BYTES, _LEAF_BYTES, DigestTree(digests).root).blob_id.hex()


def _list_piece_size_steps(leaf_size: int) -> list[list[int]]:
    """Return each piece size, after the smallest blob that has it."""
    steps = [[0, choose_piece_size(0, leaf_size)]]
    max_size = 2**44
    while steps[-1][1] < choose_piece_size(max_size, leaf_size):
        low, high = steps[-1][0], max_size
        while high - low > 1:
            middle = (low + high) // 2
            if choose_piece_size(middle, leaf_size) > steps[-1][1]:
                high = middle
            else:
                low = middle
        steps.append([high, choose_piece_size(high, leaf_size)])
    return steps


def _list_leaf_size_steps(*, is_tree: bool) -> list[list[int]]:
    """Return each leaf size, after the smallest blob that has it. Steps are at powers of two."""
    steps = [[0, _LEAF_BYTES]]
    for size in (2**power + offset for power in range(45) for offset in (-1, 0, 1)):
        leaf_size = choose_leaf_size(size, _LEAF_BYTES, is_tree=is_tree)
        if leaf_size != steps[-1][1]:
            steps.append([size, leaf_size])
    return steps


def _lay_out_small_directory() -> list[int]:
    files = [FileEntry(b"%d" % number, 2**22 + 1, False, b"") for number in range(3)]
    leaf_size = choose_leaf_size(3 * 2**22, _LEAF_BYTES, is_tree=True)
    return list(Layout(files, 1000, leaf_size).offsets)


def _lay_out_directory() -> list[int]:
    sizes = [3**power for power in range(18)] * 20
    files = [FileEntry(b"%03d" % number, size, False, b"") for number, size in enumerate(sizes)]
    files += [FileEntry(b"run/%03d" % number, 300_000, False, b"") for number in range(300)]
    layout = Layout(files, 1000, _LEAF_BYTES)
    return [layout.size, sum(layout.offsets)]


def _place_records() -> list[str]:
    ring = Ring(derive_node_id(bytes([number]) * 32) for number in range(8))
    placements = []
    for number in range(20):
        replicas = ring.replicas(derive_task_id(str(number), ""))
        placements.append("".join(str(ring.members.index(node)) for node in replicas))
    return [ring.digest.hex(), *placements]


DERIVATIONS: dict[str, Callable[[], Any]] = {
    "node id": lambda: _KEY.node_id.hex(),
    "task id": lambda: derive_task_id("model", "tag").hex(),
    "blob id": _derive_blob_id,
    "leaf size of a file": lambda: _list_leaf_size_steps(is_tree=False),
    "leaf size of a directory": lambda: _list_leaf_size_steps(is_tree=True),
    "piece size": lambda: _list_piece_size_steps(_LEAF_BYTES),
    "piece size of a patch": lambda: _list_piece_size_steps(
        BlobInfo(0, _LEAF_BYTES, b"").patch_leaf_size
    ),
    "layout of a directory": _lay_out_directory,
    "layout of a small directory": _lay_out_small_directory,
    "ring": _place_records,
    "signature": lambda: _KEY.sign(b"domain", b"payload").signature.hex(),
    "batch signature": lambda: _KEY.sign_batch(b"domain", [b"a", b"b", b"c"])[2].signature.hex(),
}
