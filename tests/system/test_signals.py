"""Tests of how the Trio loop of a command ends."""

import pytest

from gossipcache.system.signals import run_interruptibly


def test_interrupt_takes_precedence_when_task_fails_at_the_same_time() -> None:
    async def work() -> None:
        raise BaseExceptionGroup("", [OSError("the child was killed"), KeyboardInterrupt()])

    with pytest.raises(KeyboardInterrupt):
        run_interruptibly(work)
