"""Tests for the audit log."""

import logging
from functools import partial

import pytest

from gossipcache.requests import PushRequest
from sim.cluster.client import SimNode
from tests.node.harness import (
    SimCluster,
    make_delete_request,
    make_import_request,
    query,
    run_in_cluster,
)


@pytest.mark.slow
def test_audit_log_records_each_mutating_command(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def test(world: SimCluster) -> None:
        for content in (b"one", b"one", b"three"):
            path = world.machines["n0"].write_user_file("in", content)
            request = make_import_request(path, "k", replace=True)
            await world.run_on_node("n0", partial(SimNode.import_file, request=request))
        await world.node("n1").push(PushRequest(query("k"), ("n2", "zone=")))
        await world.node("n2").delete(make_delete_request("k", local=True))
        await world.node("n1").delete(make_delete_request("k"))
        await world.node("n0").services.admin.change_policy(admission="closed")

    caplog.set_level(logging.INFO, "gossipcache.audit")
    run_in_cluster(test)
    audited = [
        one for one in caplog.records if one.name == "gossipcache.audit" and one.msg != "remove"
    ]
    fields = [vars(one)["fields"] for one in audited]
    assert [
        (one.getMessage(), each["node"]) for one, each in zip(audited, fields, strict=True)
    ] == [
        ("import", "n0"),
        ("import", "n0"),
        ("replace", "n0"),
        ("push", "n1"),
        ("delete local copy", "n2"),
        ("delete", "n1"),
        ("cluster settings changed", "n0"),
    ]
    assert [each["size"] for each in fields[:-1]] == [3, 3, 5, 5, 5, 5]
    assert fields[0]["digest"] == fields[1]["digest"] != fields[2]["digest"]
    assert fields[3]["to"] == "n2,zone="
    assert fields[-1]["admission"] == "closed"


@pytest.mark.slow
def test_audit_log_records_each_file_in_batch(caplog: pytest.LogCaptureFixture) -> None:
    async def test(world: SimCluster) -> None:
        machine = world.machines["n0"]
        paths = [machine.write_user_file(f"in{number}", bytes(number)) for number in range(1, 4)]
        requests = [make_import_request(path, path.name) for path in paths]
        await world.run_on_node("n0", lambda node: node.import_files(requests, lambda *_: None))

    caplog.set_level(logging.INFO, "gossipcache.audit")
    run_in_cluster(test)
    fields = [vars(one)["fields"] for one in caplog.records if one.name == "gossipcache.audit"]
    assert sorted((each["name"], each["size"]) for each in fields) == [
        ("in1", 1),
        ("in2", 2),
        ("in3", 3),
    ]
