import random

import pytest

from gossipcache.errors import IntegrityError
from gossipcache.protocol.blob import BlobInfo
from gossipcache.transfer.merkle import (
    FANOUT,
    MAX_PAGE_BYTES,
    DigestTree,
    DigestTreeBuilder,
    count_pages,
    hash_leaf,
)


def tree_of(leaf_count: int) -> DigestTree:
    return DigestTree(b"".join(hash_leaf(b"%d" % index) for index in range(leaf_count)))


@pytest.mark.parametrize("leaf_count", [0, 1, 2, FANOUT, FANOUT + 1, 3 * FANOUT + 7])
def test_builder_accepts_pages_in_any_order(leaf_count: int) -> None:
    tree, rng = tree_of(leaf_count), random.Random(1)
    builder = DigestTreeBuilder(tree.root, leaf_count)
    while builder.tree is None:
        level, index = rng.choice(builder.missing_pages())
        page = tree.get_page(level, index)
        assert len(page) <= MAX_PAGE_BYTES
        builder.add_page(level, index, page)
    assert builder.tree.digests == tree.digests
    assert builder.tree.root == tree.root
    assert builder.missing_pages() == ()


def test_page_counts_of_three_level_tree() -> None:
    leaf_count = FANOUT * FANOUT + 1
    tree = DigestTree(bytes(32 * leaf_count))
    assert tree.level_count == 3
    assert [count_pages(leaf_count, level) for level in range(3)] == [FANOUT + 1, 2, 1]
    assert len(tree.get_page(0, FANOUT)) == 32


@pytest.mark.parametrize("forged", [b"", bytes(32), bytes(MAX_PAGE_BYTES)])
def test_forged_page_is_rejected(forged: bytes) -> None:
    builder = DigestTreeBuilder(tree_of(5).root, 5)
    with pytest.raises(IntegrityError):
        builder.add_page(0, 0, forged)
    assert builder.missing_pages() == ((0, 0),)


def test_page_digests_are_domain_separated_by_level() -> None:
    # The level-1 page holds two digests, just like the leaf page of a two-leaf file.
    tree = tree_of(FANOUT + 1)
    assert DigestTree(tree.get_page(1, 0)).root != tree.root


def test_page_with_wrong_index_is_rejected() -> None:
    tree = tree_of(2 * FANOUT)
    builder = DigestTreeBuilder(tree.root, 2 * FANOUT)
    builder.add_page(1, 0, tree.get_page(1, 0))
    with pytest.raises(IntegrityError):
        builder.add_page(0, 0, tree.get_page(0, 1))


def test_unexpected_page_is_ignored() -> None:
    builder = DigestTreeBuilder(tree_of(2 * FANOUT).root, 2 * FANOUT)
    builder.add_page(0, 0, b"early")
    assert builder.missing_pages() == ((1, 0),)


def test_empty_file_has_fixed_root() -> None:
    fixed = "a7e6628415ae27c722d7a3c7a08f9a9f9af9a908f3a0c17520746312e70de230"
    assert DigestTree(b"").root.hex() == fixed
    assert DigestTreeBuilder(DigestTree(b"").root, 0).tree is not None
    with pytest.raises(IntegrityError):
        DigestTreeBuilder(bytes(32), 0)


def test_find_zero_pieces_returns_only_full_size_pieces() -> None:
    pieces = (bytes(8), b"12345678", bytes(8), bytes(7))
    tree = DigestTree(b"".join(map(hash_leaf, pieces)))
    assert tree.find_zero_pieces(BlobInfo(31, 8, tree.root)) == [0, 2]
    assert tree_of(3).find_zero_pieces(BlobInfo(24, 8, tree.root)) == []


def test_tree_raises_when_index_is_out_of_range() -> None:
    tree = tree_of(3)
    with pytest.raises(IndexError):
        tree.get_leaf_digest(3)
    with pytest.raises(IndexError):
        tree.get_page(1, 0)
