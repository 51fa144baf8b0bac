"""Retention keeps what can be restored.

Each row is an interface, which prunes a prefix of its own. The columns are a holder that has just
died, one that is frozen, a prefix that selects more than the checkpoints, a run that was renamed,
and a prefix that leads into a directory.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial

import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.errors import UsageError
from gossipcache.model.hints import format_command
from gossipcache.testing import LocalNode, cluster
from tests.promises.table import check_cells

pytestmark = pytest.mark.slow


def prune_with_command(node: LocalNode, prefix: str, *, dry_run: bool) -> list[str]:
    command = [sys.executable, "-m", "gossipcache", "--home", str(node.home), "--json", "delete"]
    command += ["--prefix", prefix, "--keep-last", "2", "--dry-run" if dry_run else "--yes"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=90, check=False)
    if done.returncode == UsageError.exit_code:
        raise UsageError("refused", done.stdout + done.stderr)
    assert done.returncode == 0, done.stderr
    return [entry["name"] for entry in json.loads(done.stdout)["deleted"]]


def prune_with_library(node: LocalNode, prefix: str, *, dry_run: bool) -> list[str]:
    result = node.delete_prefix(prefix, keep_last=2, dry_run=dry_run)
    return [entry.name for entry in result.deleted]


def prune_with_async_library(node: LocalNode, prefix: str, *, dry_run: bool) -> list[str]:
    async def prune() -> list[str]:
        async with AsyncCache(node.home, start=False) as cache:
            result = await cache.delete_prefix(prefix, keep_last=2, dry_run=dry_run)
        return [entry.name for entry in result.deleted]

    return trio.run(prune)


ROWS: dict[str, Callable[..., list[str]]] = {
    "command": prune_with_command,
    "Cache": prune_with_library,
    "AsyncCache": prune_with_async_library,
}


def list_names(node: LocalNode, prefix: str) -> set[str]:
    return {entry.name for entry in node.list(prefix)}


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "frozen"])
def test_checkpoint_does_not_count_when_a_holder_does_not_answer(
    subtests: pytest.Subtests, fault: signal.Signals
) -> None:
    def check(run: str) -> None:
        oldest = [f"{run}/step-1/rank-0", f"{run}/step-1/rank-1"]
        assert ROWS[run](node, f"{run}/step-", dry_run=True) == oldest
        assert ROWS[run](node, f"{run}/step-", dry_run=False) == oldest
        assert list_names(node, f"{run}/") == saved[run] - set(oldest)

    with cluster(3) as (node, healthy, lost):
        for run in ROWS:
            for step, other in enumerate((healthy, healthy, healthy, lost, lost), 1):
                for rank, writer in enumerate((node, other)):
                    writer.import_bytes(os.urandom(100), f"{run}/step-{step}/rank-{rank}")
        saved = {run: list_names(node, f"{run}/") for run in ROWS}
        assert lost._process is not None
        os.kill(lost._process.pid, fault)
        check_cells(subtests, {run: partial(check, run) for run in ROWS})


@pytest.fixture(scope="module")
def node() -> Iterator[LocalNode]:
    with cluster(1) as (node,):
        yield node


def test_other_names_are_kept_and_reported(subtests: pytest.Subtests, node: LocalNode) -> None:
    def check(row: str) -> None:
        run = f"mixed-{row}"
        for name in ("config.yaml", "step-1/a", "step-1-best/a", "step-2/a", "step-3/a", "logs/1"):
            node.import_bytes(b"data", f"{run}/{name}")
        saved = list_names(node, f"{run}/")
        (warning,) = node.delete_prefix(f"{run}/step-", keep_last=2, dry_run=True).warnings
        assert f"{run}/step-1-best/" in warning
        assert ROWS[row](node, f"{run}/step-", dry_run=True) == [f"{run}/step-1/a"]
        ROWS[row](node, f"{run}/", dry_run=False)
        assert list_names(node, f"{run}/") == saved - {f"{run}/step-1/a"}

    check_cells(subtests, {row: partial(check, row) for row in ROWS})


def test_prefix_is_refused_when_it_selects_two_series(
    subtests: pytest.Subtests, node: LocalNode
) -> None:
    def check(row: str) -> None:
        run = f"two-{row}"
        for name in ("step-1/a", "step-2/a", "step-3/a", "eval-1", "eval-2"):
            node.import_bytes(b"data", f"{run}/{name}")
        saved = list_names(node, f"{run}/")
        with pytest.raises(UsageError) as raised:
            ROWS[row](node, f"{run}/", dry_run=False)
        assert f"'{run}/step-'" in raised.value.hint
        ROWS[row](node, f"{run}/step-", dry_run=False)
        assert list_names(node, f"{run}/") == saved - {f"{run}/step-1/a"}

    check_cells(subtests, {row: partial(check, row) for row in ROWS})


def test_newest_checkpoints_stay_when_their_run_was_renamed(
    subtests: pytest.Subtests, node: LocalNode
) -> None:
    def check(row: str) -> None:
        for step in range(7, 13):
            node.import_bytes(b"data", f"trial-{row}/step-{step}/a")
        node.move(f"trial-{row}/", f"renamed-{row}/")
        assert len(ROWS[row](node, f"renamed-{row}/step-", dry_run=False)) >= 2
        assert all(node.exists(f"renamed-{row}/step-{step}/a") for step in (11, 12))

    check_cells(subtests, {row: partial(check, row) for row in ROWS})


@pytest.mark.both_kinds
@pytest.mark.parametrize("tag", ["", "v1"])
def test_prefix_is_refused_when_it_leads_into_a_directory(
    subtests: pytest.Subtests, node: LocalNode, tmp_path, directory_kind: str, tag: str
) -> None:
    def check(row: str) -> None:
        for prefix in (f"{name}/", f"{name}/train/0"):
            with pytest.raises(UsageError) as raised:
                ROWS[row](node, prefix, dry_run=False)
            assert (
                format_command("delete", name, tag=tag).removeprefix("'gossipcache")
                in raised.value.hint
            )

    name = f"sets/{directory_kind}{tag}"
    (tmp_path / "train").mkdir()
    (tmp_path / "train/0.jpg").write_bytes(b"data")
    node.import_file(tmp_path, name, tag)
    check_cells(subtests, {row: partial(check, row) for row in ROWS})
    with pytest.raises(UsageError, match=rf"files\('{name}'"):
        node.list(f"{name}/")
    with pytest.raises(UsageError):
        node.delete(f"{name}/", tag)
    assert node.read(f"{name}/train/0.jpg", tag) == b"data"
