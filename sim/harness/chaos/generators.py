"""Random generators for each fault type."""

from collections.abc import Callable, Sequence
from typing import Any

from sim import faults
from sim.faults import AnyFault, Fault, Loss
from sim.harness.chaos.picker import FaultPicker, NoEligibleTarget

FaultGenerator = Callable[[FaultPicker], AnyFault]


def generate_fault(
    kind: type[Fault], fallbacks: Sequence[type[Fault]], picker: FaultPicker
) -> AnyFault:
    """Generate a random fault of type `kind`.

    If `kind` has no eligible target, tries `fallbacks` in random order and finally falls back to
    mild packet loss.
    """
    for candidate in (kind, *picker.shuffled(fallbacks)):
        try:
            return FAULT_GENERATORS[candidate](picker)
        except NoEligibleTarget:
            continue
    return Loss(probability=0.05, for_s=5.0)


def _resolve_fields(fields: dict[str, Any], picker: FaultPicker) -> dict[str, Any]:
    """Replace each callable in `fields` with a value drawn using `picker`."""
    return {name: value(picker) if callable(value) else value for name, value in fields.items()}


def _make_node_fault_generator(
    kind: Callable[..., Any], min_s: float, max_s: float, **fields: Any
) -> FaultGenerator:
    """Return a generator of timed single-node faults. `fields` may be values or callables."""

    def generate(picker: FaultPicker) -> AnyFault:
        for_s = picker.random_duration(min_s, max_s)
        values = _resolve_fields(fields, picker)
        fault: AnyFault = kind(node=picker.pick_node(), for_s=for_s, **values)
        return fault

    return generate


def _make_network_fault_generator(kind: Callable[..., Any], **fields: Any) -> FaultGenerator:
    """Return a generator of faults that affect every link."""

    def generate(picker: FaultPicker) -> AnyFault:
        values = _resolve_fields(fields, picker)
        fault: AnyFault = kind(for_s=picker.random_duration(5, 20), **values)
        return fault

    return generate


def _make_disk_fault_generator(kind: Callable[..., Any], **fields: Any) -> FaultGenerator:
    """Return a generator of one-shot faults on the run's designated bad disk."""

    def generate(picker: FaultPicker) -> AnyFault:
        fault: AnyFault = kind(node=picker.bad_disk_node(), for_s=20.0, **fields)
        return fault

    return generate


def _make_byzantine_fault_generator(kind: Callable[..., Any]) -> FaultGenerator:
    """Return a generator of timed misbehavior by the run's Byzantine node."""

    def generate(picker: FaultPicker) -> AnyFault:
        fault: AnyFault = kind(node=picker.byzantine_node(), for_s=picker.random_duration(8, 15))
        return fault

    return generate


def _make_attack_generator(kind: Callable[..., Any], **fields: Any) -> FaultGenerator:
    """Return a generator of attacks by the Byzantine node on another node."""

    def generate(picker: FaultPicker) -> AnyFault:
        attacker = picker.byzantine_node()
        values = _resolve_fields(fields, picker)
        fault: AnyFault = kind(node=attacker, victim=picker.pick_other_node(attacker), **values)
        return fault

    return generate


def _generate_bit_rot(picker: FaultPicker) -> AnyFault:
    name = picker.bad_disk_node()
    return faults.BitRot(
        node=name, path=picker.pick_data_file(name), offset=picker.random_file_offset()
    )


def _generate_vanished_file(picker: FaultPicker) -> AnyFault:
    name = picker.bad_disk_node()
    return faults.VanishedFile(node=name, path=picker.pick_data_file(name))


def _generate_partial_partition(picker: FaultPicker) -> AnyFault:
    one = picker.pick_node()
    return faults.PartialPartition(
        one=one, other=picker.pick_other_node(one), for_s=picker.random_duration(5, 30)
    )


def _generate_old_snapshot(picker: FaultPicker) -> AnyFault:
    return faults.OldSnapshot(node=picker.bad_disk_node(), after_s=picker.random_duration(5, 15))


FAULT_GENERATORS: dict[type[Fault], FaultGenerator] = {
    # Process faults
    faults.Kill: lambda picker: faults.Kill(node=picker.pick_killable_node()),
    faults.PowerLoss: lambda picker: faults.PowerLoss(
        node=picker.pick_killable_node(), lost="all" if picker.random_int(0, 1) else "some"
    ),
    faults.Restart: lambda picker: faults.Restart(node=picker.pick_dead_node()),
    faults.OldSnapshot: _generate_old_snapshot,
    faults.Leave: lambda picker: faults.Leave(node=picker.pick_killable_node()),
    faults.Pause: _make_node_fault_generator(faults.Pause, 1, 20),
    faults.Stall: _make_node_fault_generator(faults.Stall, 8, 20, stall_s=1.0, every_s=2.0),
    faults.SlowCpu: _make_node_fault_generator(
        faults.SlowCpu, 5, 15, step_s=lambda picker: picker.random_fraction(0.001, 0.02)
    ),
    faults.RollingRestart: lambda picker: faults.RollingRestart(
        nodes=picker.all_nodes(), down_s=0.5, interval_s=picker.random_duration(0.5, 3)
    ),
    faults.SchedulerDeath: lambda picker: faults.SchedulerDeath(
        down_s=picker.random_duration(0.1, 5)
    ),
    faults.CrashLoop: lambda picker: faults.CrashLoop(
        node=picker.pick_killable_node(),
        times=picker.random_int(2, 4),
        up_s=picker.random_duration(0.1, 2),
        down_s=0.5,
    ),
    faults.FlashJoin: lambda picker: faults.FlashJoin(
        count=picker.random_int(1, 4), for_s=picker.random_duration(2, 10)
    ),
    faults.ClonedKey: lambda picker: faults.ClonedKey(node=picker.pick_node(), for_s=10.0),
    # Network faults
    faults.Partition: lambda picker: faults.Partition(
        island=picker.pick_minority(),
        for_s=picker.random_duration(2, 30),
        one_way=bool(picker.random_int(0, 1)),
    ),
    faults.PartialPartition: _generate_partial_partition,
    faults.FlappingPartition: lambda picker: faults.FlappingPartition(
        island=picker.pick_minority(), every_s=picker.random_duration(1, 6), for_s=20.0
    ),
    faults.Isolation: _make_node_fault_generator(faults.Isolation, 2, 30),
    faults.DatagramsBlocked: _make_node_fault_generator(faults.DatagramsBlocked, 5, 20),
    faults.StreamsBlocked: _make_node_fault_generator(faults.StreamsBlocked, 5, 20),
    faults.Loss: _make_network_fault_generator(
        faults.Loss, probability=lambda picker: picker.random_fraction(0.02, 0.25)
    ),
    faults.BurstyLoss: _make_network_fault_generator(
        faults.BurstyLoss, enter=0.02, exit=0.2, loss=0.8
    ),
    faults.Duplication: _make_network_fault_generator(
        faults.Duplication, probability=lambda picker: picker.random_fraction(0.05, 0.5)
    ),
    faults.Reordering: _make_network_fault_generator(
        faults.Reordering, probability=0.3, seconds=0.5
    ),
    faults.Replay: _make_node_fault_generator(faults.Replay, 5, 15, probability=0.3, after_s=20.0),
    faults.Corruption: _make_network_fault_generator(
        faults.Corruption, probability=lambda picker: picker.random_fraction(0.02, 0.2)
    ),
    faults.Delay: _make_node_fault_generator(
        faults.Delay, 3, 20, seconds=lambda picker: picker.random_fraction(0.05, 2.0)
    ),
    faults.Jitter: _make_node_fault_generator(
        faults.Jitter, 3, 20, seconds=lambda picker: picker.random_fraction(0.05, 1.0)
    ),
    faults.BandwidthCap: _make_node_fault_generator(
        faults.BandwidthCap, 5, 15, bytes_per_s=200_000.0
    ),
    faults.Bufferbloat: _make_node_fault_generator(
        faults.Bufferbloat, 5, 15, bytes_per_s=500_000.0
    ),
    faults.MtuBlackHole: _make_node_fault_generator(faults.MtuBlackHole, 5, 20, mtu_bytes=1_000),
    faults.HalfOpen: lambda picker: faults.HalfOpen(node=picker.pick_node()),
    faults.Reset: lambda picker: faults.Reset(
        node=picker.pick_node(), count=picker.random_int(1, 4)
    ),
    faults.SlowLoris: _make_node_fault_generator(faults.SlowLoris, 15, 20, connections=40),
    faults.FullBacklog: _make_node_fault_generator(faults.FullBacklog, 10, 20),
    faults.AddressChange: lambda picker: faults.AddressChange(node=picker.pick_killable_node()),
    # Clock faults
    faults.ClockSkew: _make_node_fault_generator(
        faults.ClockSkew, 10, 20, by_s=lambda picker: picker.random_duration(-200, 200)
    ),
    faults.ClockDrift: _make_node_fault_generator(
        faults.ClockDrift, 10, 20, rate=lambda picker: picker.random_fraction(-0.5, 1)
    ),
    faults.ClockStepBack: _make_node_fault_generator(
        faults.ClockStepBack, 10, 20, by_s=lambda picker: picker.random_duration(1, 7200)
    ),
    faults.ClockStepForward: _make_node_fault_generator(
        faults.ClockStepForward, 10, 20, by_s=lambda picker: picker.random_duration(3700, 7200)
    ),
    # Disk faults
    faults.DiskFull: _make_node_fault_generator(faults.DiskFull, 10, 20),
    faults.ReadError: _make_node_fault_generator(
        faults.ReadError, 10, 20, count=lambda picker: picker.random_int(1, 3)
    ),
    faults.WriteError: _make_node_fault_generator(
        faults.WriteError, 10, 20, count=lambda picker: picker.random_int(1, 3)
    ),
    faults.SyncError: _make_disk_fault_generator(faults.SyncError),
    faults.TornWrite: _make_disk_fault_generator(faults.TornWrite),
    faults.LostWrite: _make_disk_fault_generator(faults.LostWrite, min_bytes=512),
    faults.MisdirectedWrite: _make_disk_fault_generator(faults.MisdirectedWrite, min_bytes=512),
    faults.BitRot: _generate_bit_rot,
    faults.SlowSync: _make_node_fault_generator(
        faults.SlowSync, 10, 20, seconds=lambda picker: picker.random_fraction(0.05, 1)
    ),
    faults.ReadOnlyDisk: _make_node_fault_generator(faults.ReadOnlyDisk, 10, 20),
    faults.VanishedFile: _generate_vanished_file,
    # Byzantine faults
    faults.LyingParent: _make_byzantine_fault_generator(faults.LyingParent),
    faults.TruncatedPiece: _make_byzantine_fault_generator(faults.TruncatedPiece),
    faults.WrongLength: _make_byzantine_fault_generator(faults.WrongLength),
    faults.LyingHave: _make_byzantine_fault_generator(faults.LyingHave),
    faults.MutePeer: _make_byzantine_fault_generator(faults.MutePeer),
    faults.EndlessPromise: _make_byzantine_fault_generator(faults.EndlessPromise),
    faults.GarbageFrames: _make_attack_generator(faults.GarbageFrames),
    faults.CborBomb: _make_attack_generator(faults.CborBomb),
    faults.OversizedMessage: _make_attack_generator(faults.OversizedMessage),
    faults.BadSignature: _make_attack_generator(faults.BadSignature),
    faults.ForgedSuspicion: _make_attack_generator(faults.ForgedSuspicion),
    faults.ForgedIncarnation: _make_attack_generator(faults.ForgedIncarnation),
    faults.FalseWitnesses: _make_attack_generator(faults.FalseWitnesses),
    faults.ExtremeValues: lambda picker: faults.ExtremeValues(
        keys=picker.random_int(1, 4),
        share=picker.random_fraction(0.02, 0.3),
        for_s=picker.random_duration(5, 15),
    ),
}
