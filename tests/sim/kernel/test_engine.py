"""Tests for virtual time, deterministic scheduling and process suspension."""

import os
import random
import secrets
import subprocess
import sys
import time
import uuid

import pytest
import trio

from sim.kernel import engine
from sim.kernel.clock import SimClock
from sim.kernel.engine import SimulationAborted
from sim.kernel.entropy import RandomStreams
from sim.kernel.leak_guard import NondeterminismLeak
from sim.kernel.process import CURRENT_PROCESS, SimProcess


def test_events_and_tasks_run_in_virtual_time_order() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> list[str]:
        seen: list[str] = []
        clock.call_at(2.0, seen.append, "event at 2")
        clock.call_at(1.0, seen.append, "event at 1")
        clock.call_at(3.0, seen.append, "never").cancel()
        await trio.sleep(1.5)
        seen.append(f"task at {trio.current_time()}")
        await trio.sleep(1000)
        return seen

    started = time.monotonic()
    assert engine.run(main, seed=0) == ["event at 1", "task at 1.5", "event at 2"]
    assert time.monotonic() - started < 10


def test_scheduled_event_wakes_task() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> float:
        fired = trio.Event()
        clock.call_later(5.0, fired.set)
        await fired.wait()
        return trio.current_time()

    assert engine.run(main, seed=0) == 5.0


def test_deadlock_error_names_blocked_tasks() -> None:
    async def wait_in_vain() -> None:
        await trio.Event().wait()

    async def main(clock: SimClock, _: RandomStreams) -> None:
        await wait_in_vain()

    with pytest.raises(SimulationAborted, match=r"deadlock.*wait_in_vain"):
        engine.run(main, seed=0)


def test_run_aborts_at_time_limit() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> None:
        await trio.sleep(11)

    with pytest.raises(SimulationAborted, match="time limit"):
        engine.run(main, seed=0, limit_s=10)


def test_recurring_event_does_not_starve_shutdown() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> str:
        def again() -> None:
            clock.call_later(0.001, again)

        again()
        await trio.sleep(0.1)
        return "ended"

    assert engine.run(main, seed=0) == "ended"


async def _sample_nondeterminism(clock: SimClock, streams: RandomStreams) -> list[object]:
    order: list[object] = []

    async def finish(number: int) -> None:
        await trio.lowlevel.checkpoint()
        order.append(number)

    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(finish, number)
    order += [os.urandom(4), secrets.token_hex(4), uuid.uuid4(), random.random(), time.time()]
    order += [await trio.to_thread.run_sync(os.urandom, 3), streams.get("x").random()]
    return order


def test_same_seed_gives_same_run() -> None:
    first, again, other = (engine.run(_sample_nondeterminism, seed=seed) for seed in (7, 7, 8))
    assert first == again
    assert first != other


def test_run_restores_global_state() -> None:
    random.seed(5)
    expected = random.random()
    random.seed(5)
    engine.run(_sample_nondeterminism, seed=7)
    assert random.random() == expected
    assert os.urandom(8) != os.urandom(8)
    assert abs(time.time() - 1_700_000_000) > 1000


def test_run_fails_when_trio_internals_are_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    engine.check_trio_internals()
    monkeypatch.delattr("trio._core._run._r")
    with pytest.raises(engine.UnsupportedTrioVersion, match=r"Trio .* missing .*_r.*pyproject"):
        engine.run(_sample_nondeterminism, seed=0)


def test_real_sockets_are_forbidden() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> None:
        trio.socket.socket()

    with pytest.raises(NondeterminismLeak):
        engine.run(main, seed=0)


def test_suspended_process_continues_after_resume() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> list[float]:
        ticks: list[float] = []

        async def tick() -> None:
            while True:
                await trio.sleep(1)
                ticks.append(trio.current_time())

        process = SimProcess("n")
        async with trio.open_nursery() as nursery:
            token = CURRENT_PROCESS.set(process)
            nursery.start_soon(tick)
            CURRENT_PROCESS.reset(token)
            await trio.sleep(1.5)
            process.suspend()
            await trio.sleep(3)
            process.resume()
            await trio.sleep(1.7)
            nursery.cancel_scope.cancel()
        return ticks

    assert engine.run(main, seed=0) == [1.0, 4.5, 5.5]


def test_slow_process_runs_steps_serially() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> list[float]:
        ends: list[float] = []

        async def two_steps() -> None:
            await trio.lowlevel.checkpoint()
            ends.append(trio.current_time())

        process = SimProcess("n")
        process.slow_down(clock, 0.5)
        async with trio.open_nursery() as nursery:
            token = CURRENT_PROCESS.set(process)
            for _number in range(2):
                nursery.start_soon(two_steps)
            CURRENT_PROCESS.reset(token)
            await trio.sleep(1.2)
            process.slow_down(clock, 0.0)
        assert process.delayed_steps == 3
        return ends

    assert engine.run(main, seed=0) == [1.0, 1.2]


def test_killed_process_skips_finally_blocks() -> None:
    async def main(clock: SimClock, _: RandomStreams) -> list[str]:
        cleanups: list[str] = []

        async def work() -> None:
            try:
                await trio.sleep(2)
            finally:
                cleanups.append("goodbye")

        process = SimProcess("n")
        async with trio.open_nursery() as nursery:
            token = CURRENT_PROCESS.set(process)
            nursery.start_soon(work)
            CURRENT_PROCESS.reset(token)
            await trio.sleep(1)
            process.suspend()
            await trio.sleep(10)
            observed = list(cleanups)
            process.resume()  # Let the task exit during teardown.
        return observed

    assert engine.run(main, seed=0) == []


def test_run_is_independent_of_hash_seed() -> None:
    program = (
        "import sys; from sim.kernel import engine;"
        "from tests.sim.kernel.test_engine import _sample_nondeterminism;"
        "print(repr(engine.run(_sample_nondeterminism, seed=3)))"
    )
    outputs = {
        subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for hash_seed in ("0", "1")
    }
    assert len(outputs) == 1
