import pytest

from gossipcache.protocol.blob import BlobInfo

MIB, GIB = 2**20, 2**30
ROOT = bytes(32)


@pytest.mark.parametrize(
    ("size", "piece_size"),
    [
        (0, MIB),
        (2 * GIB - 1, MIB),
        (2 * GIB, 2 * MIB),
        (4 * GIB, 4 * MIB),
        (256 * GIB - 1, 4 * MIB),
        (256 * GIB, 16 * MIB),
        (1024 * GIB, 16 * MIB),
    ],
)
def test_piece_size_grows_with_blob(size: int, piece_size: int) -> None:
    assert BlobInfo(size, MIB, ROOT).piece_size == piece_size


@pytest.mark.parametrize("size", [0, 1, 10, 5121, 100_003])
def test_pieces_cover_each_leaf_once(size: int) -> None:
    blob = BlobInfo(size, 10, ROOT)
    pieces = [blob.get_leaves(index) for index in range(blob.piece_count)]
    assert [leaf for leaves in pieces for leaf in leaves] == list(range(blob.leaf_count))
    for index, leaves in enumerate(pieces):
        assert sum(map(blob.leaf_length, leaves)) == blob.piece_length(index)


def test_blob_id_depends_on_every_field() -> None:
    blobs = (
        BlobInfo(1, 1, ROOT),
        BlobInfo(2, 1, ROOT),
        BlobInfo(1, 2, ROOT),
        BlobInfo(1, 1, b"r" * 32),
    )
    assert len({blob.blob_id for blob in blobs}) == len(blobs)
