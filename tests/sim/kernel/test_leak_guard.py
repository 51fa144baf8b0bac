"""Tests that the leak guard catches nodes that use real time, randomness or I/O."""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

from sim.cluster.client import SimNode
from sim.harness.registry import RunContext, RunReport
from sim.harness.scenario import ScenarioContext, run_scenario_body
from sim.kernel import engine
from sim.kernel.clock import SimClock
from sim.kernel.entropy import RandomStreams
from sim.kernel.leak_guard import LeakGuard, NondeterminismLeak
from sim.kernel.process import CURRENT_PROCESS, SimProcess

LEAKING_CALLS = [
    "time.time()",
    "time.time_ns()",
    "time.monotonic()",
    "time.perf_counter()",
    "time.sleep(0)",
    "os.urandom(1)",
    "secrets.token_bytes(1)",
    "uuid.uuid4()",
    "random.random()",
    "random.choice([1])",
    "threading.Thread(target=len, args=('',)).start()",
    "socket.socket()",
    "open('/dev/null')",
    "os.open('/dev/null', 0)",
    "pathlib.Path('/dev/null').read_bytes()",
    "tempfile.mkstemp()",
    "await trio.to_thread.run_sync(len, '')",
    "await trio.open_file('/dev/null')",
    "trio.socket.socket()",
]


def compile_in_module(
    code: str, module: str = "gossipcache.planted"
) -> Callable[[], Awaitable[Any]]:
    """Return an async function that evaluates `code` as if it were defined in `module`."""
    names: dict[str, Any] = {"__name__": module}
    imports = "import os, pathlib, random, secrets, socket, tempfile, threading, time, trio, uuid"
    exec(f"{imports}\nasync def work():\n    return {code}", names)
    work: Callable[[], Awaitable[Any]] = names["work"]
    return work


def collect_leaks(work: Callable[[], Awaitable[Any]], process: SimProcess | None) -> list[str]:
    """Run `work` in `process` and return the leaks that the guard recorded."""
    guard = LeakGuard()

    async def main(_clock: SimClock, _streams: RandomStreams) -> None:
        CURRENT_PROCESS.set(process)
        with suppress(NondeterminismLeak):
            await work()

    engine.run(main, seed=1, guard=guard)
    return guard.leaks


@pytest.mark.parametrize("code", LEAKING_CALLS)
def test_leak_is_recorded_when_error_is_swallowed(code: str) -> None:
    (leak,) = collect_leaks(compile_in_module(code), SimProcess("n7"))
    assert leak.startswith("gossipcache.planted:3 on n7 bypassed Env to use ")


@pytest.mark.parametrize(
    "code", ["os.urandom(1)", "time.time()", "uuid.uuid4()", "time.monotonic()"]
)
def test_third_party_code_is_exempt(code: str) -> None:
    assert collect_leaks(compile_in_module(code, "wsproto.planted"), SimProcess("n7")) == []


@pytest.mark.parametrize("code", ["os.urandom(1)", "time.monotonic()", "open('/dev/null').close()"])
def test_code_outside_nodes_is_exempt(code: str) -> None:
    assert collect_leaks(compile_in_module(code), None) == []


def test_logging_is_exempt() -> None:
    async def work() -> None:
        logging.getLogger("gossipcache.planted").warning("at what time?")

    assert collect_leaks(work, SimProcess("n7")) == []


def test_leak_is_reported_as_violation() -> None:
    leak = compile_in_module("time.monotonic()")

    async def swallow_leak(_node: SimNode) -> None:
        with suppress(Exception):
            await leak()

    async def body(ctx: ScenarioContext) -> None:
        await ctx.cluster.start(ctx.cluster.add_machine().name)
        await ctx.cluster.run_on_node("n0", swallow_leak)
        await trio.sleep(1.0)

    report = RunReport("test", seed=1, nodes=1)
    run_scenario_body(body, RunContext(report))
    (violation,) = report.violations
    assert "gossipcache.planted:3 on n0 bypassed Env to use time.monotonic" in violation
