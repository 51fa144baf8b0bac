"""The uses of Zstandard that patches and compressed blocks have in common."""

from collections.abc import Iterable
from compression import zstd

_MAX_WINDOW_LOG = 23
_ENTROPY_CODING: dict[int, int] = {
    zstd.CompressionParameter.strategy: zstd.Strategy.fast,
    zstd.CompressionParameter.window_log: 17,
    zstd.CompressionParameter.hash_log: 6,
    zstd.CompressionParameter.min_match: 7,
}
"""Planes have few repeats, so we all but disable the search for them."""


def compress_planes(planes: Iterable[bytes | bytearray | memoryview]) -> bytes:
    """Compress planes into one frame. Each ends a block, so it gets a Huffman table of its own."""
    stream = zstd.ZstdCompressor(options=_ENTROPY_CODING)
    parts = [stream.compress(plane, stream.FLUSH_BLOCK) for plane in planes]
    return b"".join((*parts, stream.flush()))


def decompress_frame(
    frame: bytes | memoryview, max_bytes: int, dictionary: zstd.ZstdDict | None = None
) -> bytes:
    """Return the content of a frame. Little more than `max_bytes` is ever expanded.

    Raises `ValueError` if the frame is damaged, or holds more than `max_bytes`.
    """
    options: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _MAX_WINDOW_LOG}
    prefix = None if dictionary is None else dictionary.as_prefix
    stream = zstd.ZstdDecompressor(prefix, options)
    try:
        # With room to spare, the decompressor goes on to the end of the frame.
        data = stream.decompress(frame, max_length=max_bytes + 1)
    except zstd.ZstdError as error:
        raise ValueError(str(error)) from error
    if len(data) > max_bytes:
        raise ValueError(f"a frame expands to more than {max_bytes} bytes")
    if not stream.eof or stream.unused_data:
        raise ValueError("a frame is truncated, or followed by other data")
    return data
