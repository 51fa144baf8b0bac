from itertools import combinations

from gossipcache.system.filesystem import BytesFile
from gossipcache.system.segmented_file import SegmentedFile, split_range

CONTENT = b"abCDEFGhIJ"
EXTENTS = [(2, 2), (4, 3), (8, 2)]


def make_file(*segments: bytes) -> SegmentedFile:
    return SegmentedFile(BytesFile(b"abh"), 10, EXTENTS, lambda at: BytesFile(segments[at]))


def test_every_range_reads_as_in_one_file() -> None:
    file = make_file(b"CD", b"EFG", b"IJ")
    for start, stop in combinations(range(13), 2):
        buffer = memoryview(bytearray(stop - start))
        parts = split_range(file, start, stop - start)
        assert file.read_at(start, stop - start) == CONTENT[start:stop]
        assert buffer[: file.read_into(start, buffer)] == CONTENT[start:stop]
        assert b"".join(part.read_at(at, size) for part, at, size in parts) == CONTENT[start:stop]


def test_read_stops_at_truncated_segment_without_opening_later_ones() -> None:
    file = make_file(b"CD", b"E")
    assert file.read_at(0, 10) == b"abCDE"
    assert file.read_into(0, memoryview(bytearray(10))) == 5
