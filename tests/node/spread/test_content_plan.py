"""Plan random histories of a directory, and read each version back from its shards."""

import random
from array import array

import pytest
from blake3 import blake3

from gossipcache.node.spread.content_plan import ContentPlan
from gossipcache.protocol.listing import FileEntry, build_listing
from gossipcache.protocol.spread import Head, Shard, ShardTable

SHARD_BYTES = 100


def store(files, bases, blobs):
    """Add the new shards of `files` to `blobs`, and return the head."""
    entries = [FileEntry(path, len(data), False, blake3(data).digest()) for path, data in files]
    plan = ContentPlan(listing := build_listing(entries, {}))
    for base in bases:
        plan.reuse(plan.find_in(base), set(base.table.shards), keeps_sparse=False)
    sizes, shards = plan.cut(SHARD_BYTES), []
    rest = b"".join(data for (_, data), is_new in zip(files, plan.is_new, strict=True) if is_new)
    for size in sizes:
        assert 0 < size <= SHARD_BYTES
        blob_id = blake3(rest[:size]).digest()
        blobs[blob_id], rest = rest[:size], rest[size:]
        shards.append(Shard("data", blob_id, size))
    assert not rest
    used, offsets = plan.finish(shards)
    return Head(ShardTable(used), listing, array("Q", offsets))


def load(head, blobs):
    data = b"".join(blobs[blob_id] for blob_id in head.table.list_blob_ids())
    pairs = zip(head.listing.files(), head.offsets, strict=True)
    return [(file.path, data[offset : offset + file.size]) for file, offset in pairs]


@pytest.mark.parametrize("seed", range(20))
def test_every_version_reads_back_and_wastes_at_most_half(seed):
    rng, blobs, heads = random.Random(seed), {}, []
    pool = [rng.randbytes(rng.choice([0, 1, 7, 30, 99, 100, 101, 350])) for _ in range(60)]
    for _ in range(8):
        contents = [b"data", *rng.choices(pool, k=rng.randrange(80))]
        files = [(b"%03d" % number, data) for number, data in enumerate(contents)]
        head = store(files, heads[::-1][:2], blobs)
        assert load(head, blobs) == files
        assert head.table.size <= 2 * sum(map(len, set(contents)))
        heads.append(head)


def test_files_that_have_moved_need_no_new_shard():
    rng, blobs = random.Random(0), {}
    contents = [rng.randbytes(rng.randrange(1, 300)) for _ in range(50)]
    first = store([(b"a/%02d" % at, data) for at, data in enumerate(contents)], [], blobs)
    rng.shuffle(contents)
    moved = [(b"b/%02d" % at, data) for at, data in enumerate(contents)]
    second = store(moved, [first], blobs)
    assert second.table.shards == first.table.shards
    assert load(second, blobs) == moved
