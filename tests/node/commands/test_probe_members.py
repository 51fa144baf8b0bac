"""Tests for which holders a probe of a folder takes for proof of a copy."""

from dataclasses import fields
from unittest.mock import Mock

import pytest
import trio
from trio.testing import MockClock

from gossipcache.model.ids import NodeId
from gossipcache.node.commands.member_probe import MemberProber

HOLDER = "01" * 16


@pytest.mark.parametrize(
    ("state", "answers", "is_slow", "verdict"),
    [
        ("alive", True, False, None),
        ("alive", True, True, None),
        ("alive", False, False, "unreachable"),
        ("alive", False, True, "doubtful"),
        ("suspect", True, False, "doubtful"),
        ("suspect", False, True, "doubtful"),
    ],
)
async def test_holder_is_proof_only_when_it_answers_and_is_not_suspected(
    autojump_clock: MockClock, state: str, answers: bool, is_slow: bool, verdict: str | None
) -> None:
    async def probe_node(_node: NodeId) -> None:
        if not answers:
            await trio.sleep_forever()

    services = {field.name: Mock() for field in fields(MemberProber)}
    services["members"].node_id = NodeId(bytes(16))
    services["membership"].get_member.return_value = Mock(state=state, is_available=True)
    services["transport"].round_trips.is_slow.return_value = is_slow
    services["locator"].probe_node = probe_node

    probe = await MemberProber(**services).probe_members([HOLDER])

    assert probe.unreachable == ((HOLDER,) if verdict == "unreachable" else ())
    assert probe.doubtful == ((HOLDER,) if verdict == "doubtful" else ())
