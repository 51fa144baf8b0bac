"""What a running command says on stderr."""

from __future__ import annotations

from gossipcache.cli.output import ProgressBar


def test_each_new_reason_to_wait_is_said_once_without_a_terminal_too() -> None:
    said: list[str] = []
    with ProgressBar("export", enabled=False, notify=said.append) as bar:
        for waits_for in ("", "n0 (offline)", "n0 (offline)", "n1 (busy)", "", "n1 (busy)"):
            bar({"phase": "export", "done_bytes": 0, "total_bytes": 1, "waits_for": waits_for})
    assert said == [f"waiting for {one}" for one in ("n0 (offline)", "n1 (busy)", "n1 (busy)")]


def test_the_time_that_is_left_is_that_of_the_phase() -> None:
    with ProgressBar("import", enabled=True, notify=print) as bar:
        bar({"phase": "import", "done_bytes": 9, "total_bytes": 9})
        bar({"phase": "copying", "done_bytes": 0, "total_bytes": 9})
        assert bar._progress is not None
        assert not bar._progress.finished
