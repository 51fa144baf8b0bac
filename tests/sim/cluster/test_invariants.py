"""Tests that the invariant checkers detect deliberately introduced failures."""

import logging
from contextlib import suppress

import pytest
import trio

from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import derive_task_id
from sim.cluster.client import SimNode
from sim.cluster.cluster import HOME
from sim.cluster.invariants.final_checks import check_settled
from sim.cluster.machine import DATA_DIR
from sim.faults import DiskFull, Kill, Restart
from sim.harness.chaos.nemesis import check_liveness
from sim.harness.registry import RunContext, RunReport, Scenario, run_scenario
from sim.harness.scenario import ScenarioBody, ScenarioContext, run_scenario_body
from sim.storage import paths


def run_test_scenario(body: ScenarioBody) -> RunReport:
    report = RunReport("test", seed=1, nodes=3)
    run_scenario_body(body, RunContext(report), limit_s=300.0)
    return report


def test_failed_export_aborts_scenario() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.cluster.import_content("n0", "only copy", 1000)
        await ctx.faults.inject(Kill(node="n0"))
        await ctx.cluster.export("n1", "only copy", timeout_s=20)

    report = run_test_scenario(body)
    assert len(report.violations) == 1
    assert "scenario aborted" in report.violations[0]


def test_node_crash_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        machine = ctx.cluster.add_machine()
        file = machine.disk.open(HOME / "store", "create")
        file.write_at(0, b"not a directory")
        await ctx.cluster.start(machine.name)

    report = run_test_scenario(body)
    assert any("n0 failed" in violation for violation in report.violations)


def test_wrong_content_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.cluster.import_content("n0", "a", 1000)
        contents = ctx.cluster.oracle.model.histories["a", ""].contents
        contents.update(dict.fromkeys(contents, bytes(1000)))
        await ctx.cluster.export("n1", "a")

    report = run_test_scenario(body)
    assert any("corrupt data" in violation for violation in report.violations)


def test_partial_export_output_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        machine = cluster.add_machine()
        cluster.oracle.begin_import(("a", ""), b"all of it")
        with cluster.oracle.track_output(machine.name, DATA_DIR / "out", ("a", "")):
            machine.write_user_file("out", b"all of")

    assert any("incomplete" in violation for violation in run_test_scenario(body).violations)


def test_serving_corrupt_data_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        await cluster.import_content("n0", "a", 1000)
        store = cluster.node("n0").services.store
        data = store.files.get_path(next(iter(store.catalog.iter_blobs())).location.file_number)
        inode = paths.lookup_file(cluster.machines["n0"].disk.medium.root, data)
        inode.data[500] ^= 1  # Corrupt the file without marking it as a disk fault.
        with suppress(GossipcacheError):
            await cluster.export("n1", "a", timeout_s=20)

    assert any(
        "n0 served corrupt data" in violation for violation in run_test_scenario(body).violations
    )


def test_unretrievable_acknowledged_task_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        # Large enough that record replicas don't store it inline.
        await cluster.import_content("n0", "a", 70_000)
        for name in ("n1", "n2"):
            await ctx.faults.inject(Kill(node=name))
            cluster.wipe_disk(name)
            await ctx.faults.inject(Restart(node=name))
        await cluster.wait_converged(ctx.nodes)
        # Stop announcing the only copy, after the new epoch has had it announced again.
        await trio.sleep(10)
        cluster.node("n0").services.scheduler_client.withdraw(derive_task_id("a", ""))
        await trio.sleep(1)

    assert any("acknowledged task" in violation for violation in run_test_scenario(body).violations)


def test_resurrected_task_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        await cluster.import_content("n0", "a", 1000)
        delete = cluster.oracle.begin_delete(("a", ""))  # Only the model sees a deletion.
        cluster.oracle.acknowledge_delete(("a", ""), delete, {"n0"})
        await trio.sleep(1)

    violations = run_test_scenario(body).violations
    assert any("'a' reappeared on n0" in violation for violation in violations)
    assert any("still finds deleted task 'a'" in violation for violation in violations)


def test_conflict_copy_is_reported_when_every_write_had_quorum() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.cluster.import_content("n0", "a", 0, content=b"one")
        await ctx.cluster.import_content("n1", "a", 0, content=b"one", tag="conflict-0")
        ctx.cluster.oracle.model.acknowledged.clear()

    (violation,) = run_test_scenario(body).violations
    assert "'a' has a conflict copy" in violation


def test_lost_provisional_import_is_reported_when_later_write_failed() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster, oracle = ctx.cluster, ctx.cluster.oracle
        oracle.is_linearizable = False
        await cluster.start_cluster(1)
        await cluster.import_content("n0", "a", 1000)
        await trio.sleep(1)
        # Only the model sees these two writes.
        with oracle.track_mutation(oracle.begin_import(("a", ""), b"lost")) as write:
            write.machine, write.is_acknowledged, write.is_provisional = "n0", True, True
        with oracle.track_mutation(oracle.begin_import(("a", ""), b"failed")):
            pass
        await check_settled(cluster)

    (violation,) = run_test_scenario(body).violations
    assert "a provisional import of 'a' is lost" in violation


def test_wrong_directory_content_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        await cluster.import_tree("n0", "t", {"a": b"1", "b/c": b"2", "d": None, "e": "a"})
        await cluster.export("n1", "t")
        cluster.oracle.model.trees["t", ""]["b/c"] = b"3"
        await cluster.export("n2", "t")

    violations = run_test_scenario(body).violations
    assert len(violations) == 2  # The second comes from the final check's export.
    assert all("corrupt or incomplete" in violation for violation in violations)


def test_hung_scenario_hits_time_limit() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await trio.Event().wait()

    report = run_test_scenario(body)
    assert any("time limit" in violation for violation in report.violations)


def test_run_is_vacuous_when_fault_has_no_effect() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.faults.inject(DiskFull(node="n0", free_bytes=1 << 30, for_s=1.0))

    report = run_test_scenario(body)
    assert report.vacuous
    assert report.faults == {"disk-full": {"armed": 1, "bit": 0}}
    assert report.violations == []


def test_member_state_regression_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        membership = cluster.node("n0").services.membership
        member = membership.get_member(cluster.machines["n1"].identity.node_id)
        assert member is not None
        assert membership._core is not None
        for state in ("dead", "alive"):
            membership._core.table.put(member.with_state(state))
            membership._on_member_changed(member.with_state(state))
            await trio.sleep(0.01)

    assert any(
        "state of n1 regressed" in violation for violation in run_test_scenario(body).violations
    )


def test_dropping_last_copy_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        await cluster.import_content("n0", "a", 1000)
        await cluster.export("n1", "a")
        await trio.sleep(1)
        for name in ("n0", "n1"):
            await cluster.delete(name, "a", local=True, force=True)
            await trio.sleep(1)

    violations = run_test_scenario(body).violations
    assert [v for v in violations if "dropped the last" in v] == violations
    assert "n1 dropped the last complete copy of 'a'" in violations[0]


def test_corrupt_stored_piece_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        await cluster.import_content("n0", "a", 1000)
        (blob,) = list(cluster.node("n0").services.store.catalog.iter_blobs())
        cluster.oracle.model.stored[blob.blob_id] = bytes(1000)

    assert any("corrupt piece 0" in violation for violation in run_test_scenario(body).violations)


def test_logged_error_is_reported() -> None:
    async def fail(_node: SimNode) -> None:
        try:
            raise KeyError("n9")
        except KeyError:
            logging.getLogger("gossipcache.planted").exception("a handler failed")

    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.cluster.run_on_node("n0", fail)

    (violation,) = run_test_scenario(body).violations
    assert "n0 logged an error: a handler failed: KeyError: 'n9'" in violation


def test_logged_disk_full_error_is_ignored() -> None:
    async def fail(_node: SimNode) -> None:
        logging.getLogger("gossipcache.planted").error("OSError: [Errno 28] no space")

    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.cluster.run_on_node("n0", fail)

    assert run_test_scenario(body).violations == []


def test_stream_leak_is_reported() -> None:
    async def body(ctx: ScenarioContext) -> None:
        cluster = ctx.cluster
        await cluster.start_cluster(ctx.nodes)
        instance, listen = cluster.machines["n1"].instance, cluster.machines["n0"].config.listen
        assert instance is not None
        assert listen is not None
        for _ in range(300):
            await instance.host.dial(listen)
        await trio.sleep(0.2)

    assert any("open streams" in violation for violation in run_test_scenario(body).violations)


def test_excessive_gossip_is_reported_before_its_window_ends() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        ctx.cluster.node("n0").metrics.datagram_sent_bytes.inc(10_000_000)
        await trio.sleep(0.2)

    assert any("gossip bytes/s" in violation for violation in run_test_scenario(body).violations)


def test_liveness_check_reports_missing_record_replica(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.cluster.import_content("n0", "a", 1000)
        monkeypatch.setattr(
            ctx.cluster.node("n1").services.record_server, "get_record", lambda _: None
        )
        await check_liveness(ctx.cluster)

    assert any(
        "records fully replicated" in violation for violation in run_test_scenario(body).violations
    )


def test_liveness_check_reports_stopped_node() -> None:
    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start_cluster(ctx.nodes)
        await ctx.faults.inject(Kill(node="n1"))
        await check_liveness(ctx.cluster)

    assert any("still down" in violation for violation in run_test_scenario(body).violations)


def test_unexpected_exception_is_reported() -> None:
    def execute(_run: RunContext) -> None:
        raise ZeroDivisionError("bug in scenario")

    report = run_scenario(Scenario("broken", "", 3, execute), seed=1)
    assert report.violations == ["run crashed: ZeroDivisionError: bug in scenario"]
