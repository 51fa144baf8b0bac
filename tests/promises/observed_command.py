"""Run a command so that a test can see how far it is, and can make its disk look full.

`python -m tests.promises.observed_command DIRECTORY HOME WORD...` is `gossipcache WORD...`. It also
knows `get NAME`, which prints the result of `Cache.get`. It uses these files in `DIRECTORY`:

- `routes` is its `RouteLog`.
- `phase` appears once content arrives, and names the phase of the download.
- `free-bytes`, if it exists, limits the free space that the command sees. A real mount needs root.
"""

import os
import signal
import sys
from pathlib import Path

from gossipcache import Cache
from gossipcache.__main__ import main
from gossipcache.cli.output import ProgressBar
from gossipcache.errors import GossipcacheError, Interrupted
from gossipcache.model.results import Progress
from tests.promises.routes import RouteLog


def run_observed(directory: Path, home: str, words: list[str]) -> int:
    log, draw = RouteLog(directory / "routes"), ProgressBar.__call__

    def record_progress(event: Progress) -> None:
        is_content = event.phase in ("export", "patch")
        if is_content and event.done_bytes and not (directory / "phase").exists():
            (directory / "phase.new").write_text(event.phase)
            (directory / "phase.new").rename(directory / "phase")

    def record_and_draw(self: ProgressBar, event: Progress) -> None:
        record_progress(event)
        draw(self, event)

    if (directory / "free-bytes").exists():
        _limit_free_space(int((directory / "free-bytes").read_text()))
    with log.record():
        if words[0] != "get":
            ProgressBar.__call__ = record_and_draw  # type: ignore[method-assign]
            sys.argv[1:] = ["--home", home, *words]
            return main()
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        try:
            print(Cache(home, start=False).get(words[1], progress=record_progress))
        except GossipcacheError as error:
            print(f"error: {error}", file=sys.stderr)
            return error.exit_code
        except KeyboardInterrupt:
            return Interrupted.exit_code
        return 0


def _limit_free_space(free_bytes: int) -> None:
    real_statvfs = os.statvfs

    def statvfs(path: int | str) -> os.statvfs_result:
        real = real_statvfs(path)
        free_blocks = free_bytes // real.f_frsize
        return os.statvfs_result((*real[:3], free_blocks, free_blocks, *real[5:]))

    os.statvfs = statvfs  # type: ignore[assignment]


if __name__ == "__main__":
    sys.exit(run_observed(Path(sys.argv[1]), sys.argv[2], sys.argv[3:]))
