"""A loader's workers read through a full cache, in a cluster of two real nodes."""

import hashlib
import random
from concurrent.futures import ThreadPoolExecutor
from itertools import chain

import pytest

from gossipcache.testing import cluster

pytestmark = pytest.mark.slow

QUOTA_BYTES = 12 * 2**20
SIZES = {"inline": 8_000, "parts": 200_000, "download": 1_200_000}


@pytest.mark.parametrize("own_bytes", [0, QUOTA_BYTES * 3 // 4, QUOTA_BYTES])
def test_concurrent_reads_succeed_however_much_of_the_cache_is_imports(tmp_path, own_bytes):
    rng, files = random.Random(1), {}
    with cluster(2, {"store.quota_bytes": "1GiB"}) as (holder, reader):
        for kind, size in SIZES.items():
            for number in range(12):
                name, content = f"{kind}-{number}", rng.randbytes(size)
                holder.import_bytes(content, name)
                (tmp_path / name).write_bytes(content)
                files[name] = files[f"set/{name}"] = content
        holder.import_file(tmp_path, "set")
        content = rng.randbytes(SIZES["download"])
        name = f"sha256:{hashlib.sha256(content).hexdigest()}"
        holder.import_bytes(content, name)
        files[name] = content
        reader.kill()
        reader._flags["store.quota_bytes"] = QUOTA_BYTES
        reader.start()
        reader.import_bytes(rng.randbytes(own_bytes), "own")

        def read_in_windows(name):
            with reader.open(name) as file:
                return b"".join(iter(lambda: file.read(100_000), b""))

        names = rng.sample(list(files), len(files))
        expected = [files[name] for name in names]
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(read_in_windows, names)) == expected
            assert list(pool.map(reader.read, names)) == expected
            batches = [names[start : start + 8] for start in range(0, len(names), 8)]
            assert list(chain.from_iterable(pool.map(reader.read_many, batches))) == expected
