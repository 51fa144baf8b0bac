"""Read files one by one with `Cache.read`, for `dataset_life`. Usage: `HOME`.

Each line of stdin is a list of names in JSON, and the answer is the CRC-32 of their contents. This
is a script of its own, so that it can import the library of another commit.
"""

import json
import sys
import zlib

from gossipcache import Cache


def main(home: str) -> None:
    cache = Cache(home, start=False)
    for line in sys.stdin:
        print(zlib.crc32(b"".join(map(cache.read, json.loads(line)))), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
