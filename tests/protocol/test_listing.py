import subprocess
import sys
import tracemalloc

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossipcache.errors import ProtocolError
from gossipcache.protocol import listing as tree
from gossipcache.protocol.listing import (
    MAX_ENTRIES,
    DirectoryEntry,
    FileEntry,
    Listing,
    SymlinkEntry,
    TreeEntry,
    build_listing,
    decode_listing,
    encode_listing,
)

ZERO = bytes(32)


def file_entry(path: bytes, size: int = 1) -> FileEntry:
    return FileEntry(path, size, False, ZERO)


def test_listing_round_trip() -> None:
    entries: list[TreeEntry] = [
        file_entry(b"b/\xff not unicode"),
        FileEntry(b"a", 0, True, ZERO, mtime_ns=-1),
        DirectoryEntry(b"b/empty"),
        SymlinkEntry(b"b/link", b"../a"),
    ]
    listing = build_listing(entries)
    assert decode_listing(encode_listing(listing)) == listing
    assert [entry.path for entry in listing.entries] == [
        b"a",
        b"b/empty",
        b"b/link",
        b"b/\xff not unicode",
    ]
    assert listing.content_size == 1


names = st.sampled_from([b"a", b"b", b"a-", b"a.b", b"c"])
paths = st.lists(names, min_size=1, max_size=3).map(b"/".join)


@pytest.mark.slow
@settings(max_examples=60)
@given(st.sets(paths, max_size=6))
def test_paths_form_valid_listing_unless_they_conflict(chosen: set[bytes]) -> None:
    clashing = any(
        other.startswith(path + b"/") for path in chosen for other in chosen if other != path
    )
    entries = [file_entry(path) for path in chosen]
    if clashing:
        with pytest.raises(ProtocolError):
            build_listing(entries)
    else:
        assert decode_listing(encode_listing(build_listing(entries))) == build_listing(
            entries[::-1]
        )


@pytest.mark.parametrize(
    "path",
    [
        b"..",
        b"../x",
        b"a/../b",
        b"/etc/passwd",
        b"a//b",
        b"a/",
        b".",
        b"./a",
        b"a\0b",
        b"x" * 256,
        b"x/" * 2048 + b"x",
    ],
)
@pytest.mark.parametrize(
    "kind", [file_entry, DirectoryEntry, lambda path: SymlinkEntry(path, b"x")]
)
def test_non_normalized_path_is_rejected(path: bytes, kind: type[DirectoryEntry]) -> None:
    with pytest.raises(ProtocolError):
        decode_listing(encode_listing(Listing(2, (kind(path),))))


@pytest.mark.parametrize(
    "target", [b"/etc", b"..", b"../../x", b"x/../y", b"d/../../x", b"./../.."]
)
def test_potentially_escaping_symlink_is_listed_but_not_contained(target: bytes) -> None:
    link = SymlinkEntry(b"link", target)
    assert decode_listing(encode_listing(build_listing([link]))).entries == (link,)
    assert not link.is_contained


@pytest.mark.parametrize("target", [b"", b"a\0", b"x" * 4096])
def test_impossible_symlink_target_is_rejected(target: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode_listing(encode_listing(Listing(2, (SymlinkEntry(b"link", target),))))


@pytest.mark.parametrize("depth", [1, 2, 3])
def test_contained_symlink_may_ascend_to_root_but_not_beyond(depth: int) -> None:
    path = b"folder/" * depth + b"link"
    assert SymlinkEntry(path, b"../" * depth).is_contained
    assert not SymlinkEntry(path, b"../" * (depth + 1)).is_contained


@pytest.mark.parametrize("target", [b"x", b"../x", b"..", b"../.", b"./x/y", b"../other/x"])
def test_internal_symlink_is_contained(target: bytes) -> None:
    assert SymlinkEntry(b"folder/link", target).is_contained


@pytest.mark.parametrize(
    "entries",
    [
        (file_entry(b"b"), file_entry(b"a")),
        (file_entry(b"a"), file_entry(b"a")),
        (file_entry(b"a"), DirectoryEntry(b"a")),
        (SymlinkEntry(b"a", b"."), file_entry(b"a/b")),
        (DirectoryEntry(b"a"), file_entry(b"a/b")),
        (file_entry(b"a"), file_entry(b"a/b/c")),
    ],
)
def test_conflicting_or_unsorted_entries_are_rejected(
    entries: tuple[TreeEntry, ...],
) -> None:
    with pytest.raises(ProtocolError):
        decode_listing(encode_listing(Listing(2, entries)))


def test_malformed_listing_is_rejected() -> None:
    for garbage in (b"", b"\x00", b"\x92\x01\x90", b"\x92\x02\x91\x91\x05"):
        with pytest.raises(ProtocolError):
            decode_listing(garbage)


@pytest.mark.parametrize("count", [0, 1, 15, 16, 256, 2500])
def test_listing_round_trip_for_any_entry_count(count: int) -> None:
    listing = build_listing(file_entry(b"%05d" % number, number) for number in range(count))
    encoded = encode_listing(listing)
    assert decode_listing(encoded) == listing
    for wrong in (encoded[:-1], encoded + b"\0"):
        with pytest.raises(ProtocolError):
            decode_listing(wrong)


@pytest.mark.parametrize("size", range(49))
def test_truncated_listing_is_rejected(size: int) -> None:
    encoded = encode_listing(build_listing([file_entry(b"a"), SymlinkEntry(b"b", b"a")]))
    with pytest.raises(ProtocolError):
        decode_listing(encoded[:size])


def test_malicious_listing_cannot_amplify_memory_use() -> None:
    empty_arrays = b"\x90" * 2**20
    for hostile in (
        b"\x92\x02\x91\x92\x01\xdd\x00\x10\x00\x00" + empty_arrays,
        b"\x92\x02\x91\x93\x01\xc4\x01.\xdd\x00\x10\x00\x00" + empty_arrays,
        b"\x92\x02\xdd" + (MAX_ENTRIES + 1).to_bytes(4, "big") + empty_arrays * 3,
        b"\x92\x02\x91\x92\x01\xc6" + b"\xff" * 4,
    ):
        tracemalloc.start()
        with pytest.raises(ProtocolError):
            decode_listing(hostile)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        assert peak_bytes < 2**20


@pytest.mark.parametrize("limit", [3, 4])
def test_implied_directory_count_is_limited(limit: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "MAX_DIRECTORIES", limit)
    files = [file_entry(path) for path in (b"a/b/1", b"a/b/2", b"a/c/1", b"a/c/d/3", b"e")]
    if limit == 4:
        build_listing(files)
        return
    with pytest.raises(ProtocolError):
        build_listing(files)


def test_listing_is_refused_when_many_paths_are_very_deep() -> None:
    files = [file_entry(b"%d/" % number + b"a/" * 2000 + b"file") for number in range(20)]
    build_listing(files[:10])
    with pytest.raises(ProtocolError):
        build_listing(files)


def test_decode_ignores_appended_fields_and_fills_in_missing_ones() -> None:
    listing = build_listing([file_entry(b"a"), DirectoryEntry(b"b"), SymlinkEntry(b"c", b"a")])
    version, entries, private = msgspec.msgpack.decode(encode_listing(listing))

    newer = [version, [[*entry, 0, "new"] for entry in entries], private, [], {"new": 1}]
    assert decode_listing(msgspec.msgpack.encode(newer)) == listing
    older = [version, [entry[:5] for entry in entries]]
    assert decode_listing(msgspec.msgpack.encode(older)) == listing


DECODE_IN_TWO_THREADS = """
import sys
from concurrent.futures import ThreadPoolExecutor
from gossipcache.protocol.listing import FileEntry, decode_listing

def switch_threads(frame, event, _argument):
    # While msgspec inspects an entry, it has not finished with the listing that contains it.
    is_called_by_msgspec = event == "call" and frame.f_back.f_code is decode_listing.__code__
    if is_called_by_msgspec and FileEntry in frame.f_locals.values():
        print(len(pool.submit(decode_listing, encoded).result().entries))

encoded = sys.stdin.buffer.read()
with ThreadPoolExecutor(1) as pool:
    sys.setprofile(switch_threads)
    decode_listing(encoded)
    sys.setprofile(None)
"""


@pytest.mark.slow
def test_decode_succeeds_when_first_decode_is_interrupted_by_other_thread() -> None:
    """Two imports of directories may meet like this in the workers of a node that has just started.

    msgspec inspects a type once in each process, with Python code that may lose the GIL. Before
    0.23, another thread then used the incomplete result, and caused a segmentation fault.
    """
    encoded = encode_listing(build_listing([file_entry(b"a"), DirectoryEntry(b"b")]))
    command = [sys.executable, "-c", DECODE_IN_TWO_THREADS]
    entry_counts = subprocess.check_output(command, input=encoded, timeout=60).split()
    assert set(entry_counts) == {b"2"}


def test_decode_rejects_appended_field_that_is_deeply_nested() -> None:
    with pytest.raises(ProtocolError):
        decode_listing(b"\x93\x02\x91\x93\x01\xc4\x01a" + b"\x91" * 2**20 + b"\x00\x90")


@pytest.mark.parametrize(
    "private", [(b"../",), (b"a",), (b"a/b/",), (b"c/",), (b"/",), (b"a/", b""), (b"a/", b"a/")]
)
def test_decode_rejects_private_directory_that_is_missing_or_misplaced(
    private: tuple[bytes, ...],
) -> None:
    entries, denied = (FileEntry(b"a/b", 0, False, ZERO),), tuple((path, 7) for path in private)
    for listing in (Listing(2, entries, private), Listing(2, entries, denied_bits=denied)):
        with pytest.raises(ProtocolError):
            decode_listing(encode_listing(listing))


def test_encode_omits_denied_bits_when_there_are_none() -> None:
    file = FileEntry(b"a/b", 1, False, ZERO, private=True)
    listing = build_listing([file, DirectoryEntry(b"c")], {b"a/": 0o077})

    fields = msgspec.msgpack.decode(encode_listing(listing))

    assert fields == [2, [[0, b"a/b", 1, False, ZERO, None, True], [1, b"c"]], [b"a/"]]
