"""Retention keeps what can be restored.

Each row is an interface, which prunes a prefix of its own. The columns are a holder that has just
died, one that is frozen, and a prefix that selects more than the checkpoints.
"""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from functools import partial

import pytest
import trio

from gossipcache import AsyncCache
from gossipcache.errors import UsageError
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


def test_prefix_is_refused_when_it_selects_more_than_one_series(subtests: pytest.Subtests) -> None:
    def check(run: str) -> None:
        for name in ("config.yaml", "step-1/a", "step-2/a", "step-3/a", "latest", "logs/loss.csv"):
            node.import_bytes(b"data", f"{run}/{name}")
        saved = list_names(node, f"{run}/")
        for dry_run in (True, False):
            with pytest.raises(UsageError) as raised:
                ROWS[run](node, f"{run}/", dry_run=dry_run)
            assert f"'{run}/step-'" in raised.value.hint
        ROWS[run](node, f"{run}/step-", dry_run=False)
        assert list_names(node, f"{run}/") == saved - {f"{run}/step-1/a"}

    with cluster(1) as (node,):
        check_cells(subtests, {run: partial(check, run) for run in ROWS})
