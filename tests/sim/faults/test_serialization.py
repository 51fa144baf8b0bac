"""Tests for the JSON encoding of fault schedules."""

import msgspec
import pytest

from sim.faults import FAULT_TYPES, AnyFault, Kill, Partition, Restart, fault_kind
from sim.faults.injection.dispatch import handled_fault_types


def test_every_fault_type_has_handler() -> None:
    assert handled_fault_types() == set(FAULT_TYPES.values())


def test_schedule_round_trips_through_json() -> None:
    schedule: list[AnyFault] = [
        Kill(at_s=1.5, node="n1"),
        Partition(at_s=2.0, island=("n1", "n2"), for_s=30.0, one_way=True),
        Restart(at_s=9.0, node="n1", wiped=True),
    ]
    encoded = msgspec.json.encode(schedule)
    assert msgspec.json.decode(encoded, type=list[AnyFault]) == schedule
    assert [fault_kind(fault) for fault in schedule] == ["kill", "partition", "restart"]


@pytest.mark.parametrize("text", ['[{"kind":"kill"}]', '[{"kind":"meteor","node":"n1"}]', "{}"])
def test_invalid_schedule_is_rejected(text: str) -> None:
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(text, type=list[AnyFault])
