"""A file system of its own for one node, which can be filled or frozen. It needs root."""

import os
import shlex
import subprocess
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

DISK_BYTES = 4 * 2**30
"""The image is sparse, so only what the node stores takes up space."""
BLOCK_BYTES = 4096
REFILL_INTERVAL_S = 0.5


class Disk:
    """A mounted ext4 image."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def freeze(self) -> AbstractContextManager[None]:
        """Block every write during the block, as a hung disk does. Reads still work."""
        path = shlex.quote(str(self.path))
        return _run_with_undo(f"fsfreeze --freeze {path}", f"fsfreeze --unfreeze {path}")

    @contextmanager
    def fill(self) -> Iterator[None]:
        """Take all free space during the block, including what the node frees meanwhile."""
        filler, done = self.path / "filler", threading.Event()
        with filler.open("wb") as file:

            def refill() -> None:
                while not done.wait(REFILL_INTERVAL_S):
                    _allocate_free_space(file.fileno())

            _allocate_free_space(file.fileno())
            thread = threading.Thread(target=refill, daemon=True)
            thread.start()
            try:
                yield
            finally:
                done.set()
                thread.join()
                filler.unlink()


def _allocate_free_space(fd: int) -> None:
    size_bytes = DISK_BYTES
    while size_bytes >= BLOCK_BYTES:
        with suppress(OSError):
            while True:
                os.posix_fallocate(fd, os.fstat(fd).st_size, size_bytes)
        size_bytes //= 2


@contextmanager
def mount_disk(path: Path) -> Iterator[Disk]:
    """Mount an empty disk at the new directory `path`, and discard it on exit."""
    image = path.with_suffix(".img")
    path.mkdir()
    with image.open("wb") as file:
        file.truncate(DISK_BYTES)
    options = "lazy_journal_init=1,nodiscard"
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-E", options, image], check=True)
    mount = shlex.join(["mount", "-o", "loop,discard,noinit_itable", str(image), str(path)])
    with _run_with_undo(mount, shlex.join(["umount", "--lazy", str(path)])):
        image.unlink()  # The loop device keeps it open.
        yield Disk(path)
    path.rmdir()


@contextmanager
def _run_with_undo(command: str, undo: str) -> Iterator[None]:
    """Run a shell command, and then `undo` when the block ends or this process is killed.

    A process that writes to a frozen disk cannot be killed, so the disk must never stay frozen.
    """
    script = f"{command} && echo ready && cat && {undo}"
    with subprocess.Popen(
        ["sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True
    ) as process:
        assert process.stdout is not None
        if process.stdout.readline() != b"ready\n":
            raise RuntimeError(f"cannot run {command!r}")
        yield
