"""Mirror a simulated training job again and again, and judge each result.

The job runs in the sender's process, and takes a seeded number of steps whenever the sender
looks at the source. A seed therefore decides where each change falls, without any sleeping.
"""

import os
import random
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from gossipcache import send
from gossipcache.errors import PartialFailure
from gossipcache.sending.file_version import FileVersion
from gossipcache.system.disk import OsDisk
from tests.fakes.hosts import FakeHosts, describe

pytestmark = pytest.mark.slow

RUN_COUNT = 8


class Job:
    """Rotates checkpoints, and keeps a log, a database and a status file beside them.

    Attributes:
        states: Every content that each file has had, by its name.
        checkpoints: The files of each checkpoint, by relative path.
    """

    def __init__(self, root: Path, seed: int) -> None:
        self.root = root
        self.states: dict[str, set[bytes]] = defaultdict(lambda: {b""})
        self.checkpoints: list[dict[str, bytes]] = []
        self._random = random.Random(seed)
        self._steps = self._train()
        self._lock = threading.Lock()

    def advance(self, step_count: int) -> None:
        with self._lock:
            for _ in range(step_count):
                next(self._steps)

    def _train(self) -> Iterator[None]:
        for step in count(1):
            checkpoint = {f"step-{step}/{name}": self._random.randbytes(2000) for name in "ab"}
            self.checkpoints.append(checkpoint)
            (self.root / f"step-{step}").mkdir(parents=True)
            for path, content in checkpoint.items():
                yield from self._write(path, "wb", content[:1000], content[1000:])
                yield from self._report(step)
            if step > 1:
                for path in self.checkpoints[-2]:
                    (self.root / path).unlink()
                    yield
                (self.root / f"step-{step - 1}").rmdir()

    def _report(self, step: int) -> Iterator[None]:
        status = self._random.randbytes(10 * step)
        is_restart = step % 5 == 1
        yield from self._write("log", "wb" if is_restart else "ab", status)
        yield from self._write("study.db", "r+b" if step > 1 else "wb", status)
        yield from self._write("status.tmp", "wb", status)
        self.states["status"].add(status)
        (self.root / "status.tmp").rename(self.root / "status")

    def _write(self, name: str, mode: str, *pieces: bytes) -> Iterator[None]:
        path = self.root / name
        for piece in pieces:
            with path.open(mode) as file:
                file.write(piece)
            self.states[name].add(path.read_bytes())
            mode = "ab"
            yield


def read_files(root: Path) -> dict[str, bytes]:
    files = (path for path in root.rglob("*") if path.is_file())
    return {os.fspath(path.relative_to(root)): path.read_bytes() for path in files}


@pytest.mark.parametrize(("seed", "captured_count"), [(1, 0), (2, 3), (3, 100)])
def test_mirror_has_only_real_files_and_keeps_a_checkpoint(
    hosts: FakeHosts, monkeypatch: pytest.MonkeyPatch, seed: int, captured_count: int
) -> None:
    monkeypatch.setattr("gossipcache.sending.sender.capture.MAX_RECENT_FILES", captured_count)
    job, mirror, timing = Job(hosts.b / "run", seed), hosts.a / "run", random.Random(seed)
    job.advance(12)
    send(job.root, "a:", rsh=hosts.rsh)

    def interleave(function: Callable[..., Any]) -> Callable[..., Any]:
        def advance_and_call(*args: Any) -> Any:
            job.advance(timing.choices([0, 1, 12], weights=[20, 4, 1])[0])
            return function(*args)

        return advance_and_call

    with monkeypatch.context() as patch:
        patch.setattr(OsDisk, "list_dir", interleave(OsDisk.list_dir))
        for name in ("hold", "capture", "read"):
            patch.setattr(FileVersion, name, interleave(getattr(FileVersion, name)))
        for _ in range(RUN_COUNT):
            job.advance(timing.randrange(24))
            with suppress(PartialFailure):
                send(job.root, "a:", rsh=hosts.rsh, delete=True)
            files = read_files(mirror)
            assert [path for path in files if files[path] not in job.states[path]] == []
            assert any(checkpoint.items() <= files.items() for checkpoint in job.checkpoints)

    send(job.root, "a:", rsh=hosts.rsh, delete=True)
    assert describe(mirror) == describe(job.root)
