"""What a reader meets: the content, what it has of an old version, and a holder that is lost."""

import enum
import hashlib
import sys
from dataclasses import dataclass
from pathlib import Path
from random import Random

from gossipcache.client.commands.export.plan import MIN_COMPARED_BYTES
from gossipcache.model.config import TransferConfig
from gossipcache.model.timeouts import LOOKUP_TIMEOUT_S
from gossipcache.node.names.patch_creation import MIN_PATCHED_LEAVES
from gossipcache.testing import LocalNode

OLD, NEW, LATER = 1, 2, 3
"""The versions that the reader may have, that only the holder has, and that come after its loss."""

READ_LIMIT_S = LOOKUP_TIMEOUT_S + TransferConfig().no_progress_timeout_s
"""A read resolves the name, and then waits for progress for as long as promise 3 says."""

LEAF_BYTES = MIN_COMPARED_BYTES // MIN_PATCHED_LEAVES
LARGE_BYTES = MIN_COMPARED_BYTES + LEAF_BYTES
"""Enough for an export to compare its output, and for an import to create a patch."""
LARGE_FILE = "weights/shard.bin"
SMALL_FILE = "z.json"
"""It comes last, so that it shares no piece with the listing."""


class Kind(enum.Enum):
    FILE = "file"
    DIRECTORY = "directory"


class Past(enum.Enum):
    """What the reader has. With an old version in its cache, it has the output of that too."""

    NOTHING = "nothing"
    UNRELATED = "an unrelated version"
    PATCH_BASE = "the base of a patch"
    OUTPUT = "only an old output"


@dataclass
class Case:
    """One name on two nodes.

    Each case has a new version of its own. Cases would otherwise share a download, and the timeout
    of one read would end another that has none. They do share the old versions, which saves time.
    """

    holder: LocalNode
    reader: LocalNode
    directory: Path
    kind: Kind
    past: Past
    size_bytes: int
    name: str
    tag: str = ""
    digest: str = ""
    """That of the latest version."""

    @property
    def output(self) -> Path:
        return self.directory / "outputs" / "output"

    @property
    def old_name(self) -> str:
        """The name under which the holder keeps the old version for all such cases."""
        return f"old-{self.kind.name}-{self.past.name}-{self.size_bytes}"

    @property
    def large_file_name(self) -> str:
        """The name of the file, or that of the large file inside the directory."""
        return self.name if self.kind is Kind.FILE else f"{self.name}/{LARGE_FILE}"

    @property
    def command(self) -> list[str]:
        """The words that stand for `gossipcache` on the reader."""
        return [sys.executable, "-P", "-m", "gossipcache", "--home", str(self.reader.home)]

    def make_content(self, version: int) -> dict[str, bytes]:
        """Return the files of a version by their paths. That of a single file is "."."""
        own_seed = self.old_name if version == OLD else f"{self.directory.name} {version}"
        is_related = self.past in (Past.PATCH_BASE, Past.OUTPUT)
        large = bytearray(
            Random(self.old_name if is_related else own_seed).randbytes(self.size_bytes)
        )
        # A read of any of these places needs the holder, whatever it has of another version.
        mark = own_seed.encode()
        for offset in (0, self.size_bytes // 2, self.size_bytes - len(mark)):
            large[offset : offset + len(mark)] = mark
        if self.kind is Kind.FILE:
            return {".": bytes(large)}
        return {LARGE_FILE: bytes(large), SMALL_FILE: mark}

    def compute_sha256(self, version: int) -> str:
        return f"sha256:{hashlib.sha256(self.make_content(version)['.']).hexdigest()}"

    def write_version(self, version: int, path: Path) -> None:
        for name, data in self.make_content(version).items():
            (path / name).parent.mkdir(parents=True, exist_ok=True)
            (path / name).write_bytes(data)

    def publish(self, node: LocalNode, version: int) -> None:
        source = self.directory / "source"
        self.write_version(version, source)
        self.digest = node.import_file(source, self.name, self.tag, replace=True).digest


def read_files(root: Path) -> dict[str, bytes]:
    """Return the files at or below `root`, in the form of `Case.make_content`."""
    paths = [root, *root.rglob("*")]
    return {str(path.relative_to(root)): path.read_bytes() for path in paths if path.is_file()}
