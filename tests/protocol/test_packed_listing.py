"""Tests for listings that are large enough to stay encoded."""

import tracemalloc
from collections.abc import Callable
from contextlib import suppress

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.errors import ProtocolError
from gossipcache.protocol import listing as listings
from gossipcache.protocol.listing import (
    MAX_UNPACKED_ENTRIES,
    DirectoryEntry,
    FileEntry,
    Listing,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    decode_listing,
    encode_listing,
    match_files,
)
from gossipcache.protocol.tar import build_tar
from gossipcache.system.packed import PackedList

ZERO = bytes(32)


def make_listing(count: int) -> Listing:
    entries: list[TreeEntry] = [
        FileEntry(b"train/n%08d/n%08d_%d.JPEG" % (at // 100, at // 100, at), at % 99, False, ZERO)
        for at in range(count)
    ]
    entries += DirectoryEntry(b"empty"), SymlinkEntry(b"link", b"train/n00000000")
    return build_listing(entries, {b"train/": 0o077, b"empty/": 0o007})


def decode_packed(encoded: bytes) -> Listing:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(listings, "MAX_UNPACKED_ENTRIES", 0)
        return decode_listing(encoded)


@pytest.mark.parametrize("count", [1, 13, 14, 1022, 1023, 2500])
def test_packed_listing_has_same_entries_bytes_and_archive(count: int) -> None:
    listing = make_listing(count)
    packed = decode_packed(encode_listing(listing))

    assert isinstance(packed.entries, PackedList)
    assert packed == listing
    assert packed.entries[-1] == listing.entries[-1]
    assert tuple(packed.entries[1:-1]) == listing.entries[1:-1]
    assert encode_listing(packed) == encode_listing(listing)
    plain, archive = (build_tar(item, item.list_offsets(9, 64)) for item in (listing, packed))
    assert list(archive.iter_range(0, 9999)) == list(plain.iter_range(0, 9999))
    assert archive.size == plain.size
    assert archive.find_file("link/n00000000_0.JPEG") is not None
    for file, offset in listing.locate_files(9, 64):
        found = archive.find_file(file.path.decode())
        assert found is not None
        assert (found[0].path, found[1].offset) == (file.path, offset)
        assert archive.find_file(file.path.decode() + "x") is None


@pytest.mark.parametrize("count", [15, 16, 2**16 - 1, 2**16])
def test_encode_listing_writes_shortest_array_header(count: int) -> None:
    entries = (DirectoryEntry(b"a"),) * count
    assert encode_listing(Listing(2, entries)) == msgspec.msgpack.encode([2, entries, []])


@pytest.mark.slow
@settings(max_examples=500)
@given(st.data())
def test_packed_decoder_agrees_with_plain_one_when_listing_is_damaged(data: st.DataObject) -> None:
    encoded = bytearray(encode_listing(make_listing(3)))
    start = data.draw(st.integers(0, len(encoded)))
    encoded[start : start + data.draw(st.integers(0, 2))] = data.draw(st.binary(max_size=2))

    def try_decode(decode: Callable[[bytes], Listing]) -> Listing | None:
        with suppress(ProtocolError):
            return decode(bytes(encoded))
        return None

    assert try_decode(decode_packed) == try_decode(decode_listing)


@pytest.mark.parametrize("size", [1, 10**5])
def test_packed_listing_ignores_appended_fields(size: int) -> None:
    listing = make_listing(3)
    version, entries, *masks = msgspec.msgpack.decode(encode_listing(listing))
    newer = [version, [[*entry, 0, "x" * size] for entry in entries], *masks, "new"]
    assert decode_packed(msgspec.msgpack.encode(newer)) == listing


def test_layout_is_refused_when_offsets_overflow() -> None:
    listing = build_listing(FileEntry(b"%d" % at, 2**63 - 1, False, ZERO) for at in range(4))
    for leaf_size in (0, 2**20):
        with pytest.raises(ProtocolError):
            listing.measure_blob(100, leaf_size)


def test_match_files_pairs_equal_paths() -> None:
    def locate(*paths: bytes) -> list[tuple[FileEntry, int]]:
        return list(build_listing(FileEntry(p, 1, False, ZERO) for p in paths).locate_files(0, 0))

    pairs = match_files(locate(b"a/b", b"a.b", b"c", b"e"), locate(b"a/a", b"a.b", b"b", b"c"))
    assert [old and old[1] for _, old in pairs] == [None, 1, 3, None]


@pytest.mark.slow
def test_first_lookup_takes_few_bytes_for_each_entry() -> None:
    """400 MiB must hold a node and two listings of 1.28 million files, at 80 bytes for each."""
    count = 2 * MAX_UNPACKED_ENTRIES
    encoded = encode_listing(make_listing(count))
    tracemalloc.start()
    listing = decode_listing(encoded)
    found = build_tar(listing, listing.list_offsets(len(encoded), 2**20)).find_file("empty")
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert found is None
    assert peak_bytes < 40 * count
