"""Content leaves the store through one function, which logs the reason."""

from __future__ import annotations

import ast
import logging
import re
from collections.abc import Iterator

import pytest
import trio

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


def test_only_one_function_removes_content_files() -> None:
    callers = find_callers(r"\bfiles\.(remove|remove_or_retry|_free)$")
    assert set(callers) == {"transfer.store.store:_free_content"}


def test_only_known_callers_remove_tasks() -> None:
    """Before you add a caller, show that it cannot take a last copy for any other reason than a
    delete, a TTL, or a retention rule that the user chose."""
    callers = find_callers(r"store\.(remove|evict|drop|remember_tombstone|_free_content)$")
    assert set(callers) == {
        "node.content.eviction:_remove",
        "node.content.eviction:remove",
        "node.content.eviction:apply_tombstone",
        "node.content.eviction:evict",
        "node.content.fetch:joined",
        "node.content.import_recovery:_sign_for_cluster",
        "node.content.import_recovery:withdraw",
        "transfer.store.recovery:_sweep",
    }


def test_removal_of_last_copy_is_logged_with_reason(caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: SimCluster) -> None:
        await world.import_content("n0", "expired", SIZE, ttl_s=5.0)
        for cid in ("deleted", "forced", "replaced"):
            await world.import_content("n0", cid, SIZE)
        await world.delete("n0", "deleted")
        await world.delete("n0", "forced", local=True, force=True)
        await world.import_content("n0", "replaced", 3, content=b"new", replace=True)
        await trio.sleep(6.0)
        await world.run_on_node("n0", lambda node: node.gc(dry_run=False))

    caplog.set_level(logging.INFO, "gossipcache.audit")
    run_in_cluster(test, nodes=1)
    removals = [vars(record)["fields"] for record in caplog.records if record.msg == "remove"]
    assert [(fields["cid"], fields["reason"]) for fields in removals] == [
        ("deleted", "deleted"),
        ("forced", "deleted"),
        ("replaced", "superseded"),
        ("expired", "expired"),
    ]
