"""Tests that content leaves the store through one function, which logs the reason."""

import ast
import logging
import re
from collections.abc import Iterator
from unittest.mock import patch

import pytest
import trio

from gossipcache.node.references import reconciler
from tests.node.harness import PIECE_BYTES, SimCluster, run_in_cluster
from tests.test_layers import load_modules

SIZE = 3 * PIECE_BYTES


def find_callers(pattern: str) -> Iterator[str]:
    """Yield `module:function` for each function with an attribute access that matches."""
    for module, tree in load_modules().items():
        for function in ast.walk(tree):
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and any(
                isinstance(node, ast.Attribute) and re.search(pattern, ast.unparse(node))
                for node in ast.walk(function)
            ):
                yield f"{module}:{function.name}"


@pytest.mark.slow
def test_only_one_function_removes_content_files() -> None:
    callers = find_callers(r"\bfiles\.free$")
    assert set(callers) == {"transfer.store.garbage:collect"}


@pytest.mark.slow
def test_only_space_manager_evicts_for_new_content() -> None:
    callers = find_callers(r"\.evict_for$")
    assert {caller.partition(":")[0] for caller in callers} == {"node.space.manager"}


@pytest.mark.slow
def test_only_known_callers_remove_tasks() -> None:
    """A new caller may remove a last copy only for a delete, a TTL or a chosen retention."""
    callers = find_callers(r"store\.references\.(evict|update)$|reconciler\.update$")
    assert set(callers) == {
        "node.names.deleter:_delete_local_copy",
        "node.names.deleter:drop",
        "node.names.deleter:drop_local_copies",  # The user has deleted a mirrored name.
        "node.names.handover:_drop_copies",  # Other machines have confirmed all wanted copies.
        "node.names.handover:drop",
        "node.commands.mirrored:retain",  # It only ends an expiry.
        "node.space.manager:evict_older_versions",
        "node.space.evictor:evict_exported_versions",  # The user has passed --remove-first.
        "node.space.evictor:_remove_blobs",
        "node.space.evictor:_remove_expired_degraded",
        "node.fetch.fetcher:verify_digest",
        "node.references.migration:migrate_local_tasks",
        "node.names.publisher:store_private",  # It replaces a mirror's cached copy.
        "node.references.reconciler:apply",
        "node.references.reconciler:update",
        "sending.host.download:_remove_blobs",  # Its store has only partial downloads.
    }


def test_removal_of_last_copy_is_logged_with_reason(caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "expired", SIZE, ttl_s=5.0)
        for cid in ("deleted", "forced", "replaced"):
            await world.import_content("n0", cid, SIZE)
        await world.delete("n0", "deleted")
        await world.delete("n0", "forced", local=True, force=True)
        for content in (b"new", b"newer"):
            await world.import_content("n0", "replaced", 0, content=content, replace=True)
        await trio.sleep(20.0)
        await world.run_on_node(
            "n0", lambda node: node.services.sweeper.sweep_and_collect_garbage(dry_run=False)
        )

    caplog.set_level(logging.INFO, "gossipcache.audit")
    with patch.object(reconciler, "SUPERSEDED_IDLE_TTL_S", 10):
        run_in_cluster(test, nodes=1)
    removals = [vars(record)["fields"] for record in caplog.records if record.msg == "remove"]
    assert [(fields["name"], fields["reason"]) for fields in removals] == [
        ("deleted", "deleted"),
        ("forced", "deleted"),
        ("expired", "expired"),
        ("replaced", "superseded"),
    ]
