"""Load the tensors of a safetensors file while it is still downloading.

    python docs/examples/tensors.py NAME [TENSOR...]

The file's header lists the offset of each tensor, so a tensor is usable as soon as its own bytes
have arrived. If you name tensors, only those are downloaded.

This example depends only on gossipcache. To get an array, use for example `numpy.frombuffer(data,
dtype="<f4").reshape(shape)`.
"""

import json
import sys
from collections.abc import Collection, Iterator
from typing import BinaryIO, NamedTuple

from gossipcache import Cache


class Tensor(NamedTuple):
    """One tensor in its serialized form."""

    name: str
    dtype: str
    """The element type, such as `F32` or `BF16`."""
    shape: tuple[int, ...]
    data: bytes
    """The elements in little-endian, row-major order."""


def load(file: BinaryIO, names: Collection[str] = ()) -> Iterator[Tensor]:
    """Yield the named tensors, or all of them, in file order."""
    header_bytes = int.from_bytes(file.read(8), "little")
    header = json.loads(file.read(header_bytes))
    header.pop("__metadata__", None)
    if unknown := set(names) - header.keys():
        raise KeyError(f"the file has no tensor {', '.join(sorted(unknown))}")
    for name, entry in sorted(header.items(), key=lambda item: item[1]["data_offsets"]):
        if not names or name in names:
            start, stop = entry["data_offsets"]
            file.seek(8 + header_bytes + start)
            yield Tensor(name, entry["dtype"], tuple(entry["shape"]), file.read(stop - start))


def main(entry: str, *names: str) -> None:
    """Print each tensor as soon as it arrives."""
    with Cache() as cache, cache.open(entry, whole=not names) as file:
        for tensor in load(file, names):
            shape = "x".join(map(str, tensor.shape))
            print(tensor.name, tensor.dtype, shape, len(tensor.data), "bytes", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
