"""Tell builds of this package apart."""

from functools import cache
from pathlib import Path

from blake3 import blake3


@cache
def compute_build_id() -> str:
    """Return a hash of the package's source, because different builds may share a version."""
    package, hasher = Path(__file__).parent.parent, blake3()
    for path in sorted(package.rglob("*.py")):
        hasher.update(blake3(bytes(path.relative_to(package))).digest())
        hasher.update(blake3(path.read_bytes()).digest())
    return hasher.hexdigest(8)
