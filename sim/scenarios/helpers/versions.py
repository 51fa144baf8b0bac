"""Content that changes a little from one version to the next, as model weights do."""

import random


def make_versions(size: int, count: int, seed: int = 0) -> list[bytes]:
    """Return incompressible versions, each of which differs from the last in every 128th byte."""
    rng = random.Random(seed)
    content, versions = bytearray(rng.randbytes(size)), []
    for _ in range(count):
        versions.append(bytes(content))
        for position in rng.sample(range(size), size // 128):
            content[position] = (content[position] + rng.choice((1, -1))) % 256
    return versions
