"""Handlers for the faults in `sim.faults.network`."""

from contextlib import suppress
from dataclasses import replace
from functools import partial

import trio

from sim.faults import network as faults
from sim.faults.injection.dispatch import HitCounter, Injection, fault_handler, no_hits
from sim.faults.injection.process import kill_node, start_unless_in_outage
from sim.network.host import SimHost
from sim.network.impairment import BurstLossModel, Impairment

_BANDWIDTH_CAP_QUEUE_S = 0.05
_OUTSIDER_IP = "10.8.0.1"
_SLOW_LORIS_REQUEST = b"GET /gossipcache HTTP/1.1\r\nX-Slowly: " + b"a" * 4096


def _apply_impairments(injection: Injection, for_s: float, *impairments: Impairment) -> HitCounter:
    """Apply impairments for `for_s` seconds. Each affected packet counts as a hit."""
    fabric = injection.cluster.fabric
    for impairment in impairments:
        fabric.add_impairment(impairment)
        injection.schedule_undo(for_s, partial(fabric.remove_impairment, impairment))
    return lambda: sum(impairment.hits for impairment in impairments)


def _make_bidirectional(
    injection: Injection, name: str, impairment: Impairment
) -> tuple[Impairment, Impairment]:
    """Return copies of `impairment` for a node's outbound and inbound traffic."""
    ips = injection.addresses_of(name)
    return replace(impairment, sources=ips), replace(impairment, targets=ips)


def _partition_impairments(
    injection: Injection, island: tuple[str, ...]
) -> tuple[Impairment, Impairment]:
    outside = [name for name in injection.cluster.machines if name not in island]
    inner, outer = injection.addresses_of(*island), injection.addresses_of(*outside)
    return Impairment(inner, outer, loss=1.0), Impairment(outer, inner, loss=1.0)


@fault_handler(faults.Partition)
async def _inject_partition(injection: Injection, fault: faults.Partition) -> HitCounter:
    out, back = _partition_impairments(injection, fault.island)
    return _apply_impairments(injection, fault.for_s, out, *(() if fault.one_way else (back,)))


@fault_handler(faults.PartialPartition)
async def _inject_partial_partition(
    injection: Injection, fault: faults.PartialPartition
) -> HitCounter:
    one, other = injection.addresses_of(fault.one), injection.addresses_of(fault.other)
    cuts = Impairment(one, other, loss=1.0), Impairment(other, one, loss=1.0)
    return _apply_impairments(injection, fault.for_s, *cuts)


@fault_handler(faults.FlappingPartition)
async def _inject_flapping_partition(
    injection: Injection, fault: faults.FlappingPartition
) -> HitCounter:
    cuts = _partition_impairments(injection, fault.island)[: 1 if fault.one_way else 2]

    def set_cut(is_cut: bool) -> None:
        for cut in cuts:
            cut.is_active = is_cut
        injection.cluster.fabric.retry_stalled_pipes()

    for turn in range(int(fault.for_s / fault.every_s)):
        injection.schedule_action((turn + 0.5) * fault.every_s, partial(set_cut, False))
        injection.schedule_action((turn + 1.0) * fault.every_s, partial(set_cut, True))
    return _apply_impairments(injection, fault.for_s, *cuts)


@fault_handler(faults.Isolation)
async def _inject_isolation(injection: Injection, fault: faults.Isolation) -> HitCounter:
    return _apply_impairments(
        injection, fault.for_s, *_partition_impairments(injection, (fault.node,))
    )


@fault_handler(faults.DatagramsBlocked)
async def _inject_datagrams_blocked(
    injection: Injection, fault: faults.DatagramsBlocked
) -> HitCounter:
    firewall = Impairment(loss=1.0, carrier="datagram")
    return _apply_impairments(
        injection, fault.for_s, *_make_bidirectional(injection, fault.node, firewall)
    )


@fault_handler(faults.StreamsBlocked)
async def _inject_streams_blocked(injection: Injection, fault: faults.StreamsBlocked) -> HitCounter:
    firewall = Impairment(loss=1.0, carrier="stream")
    return _apply_impairments(
        injection, fault.for_s, *_make_bidirectional(injection, fault.node, firewall)
    )


@fault_handler(faults.Loss)
async def _inject_loss(injection: Injection, fault: faults.Loss) -> HitCounter:
    everywhere = Impairment(loss=fault.probability, carrier=fault.carrier)
    if not fault.nodes:
        return _apply_impairments(injection, fault.for_s, everywhere)
    ips = injection.addresses_of(*fault.nodes)
    out, back = replace(everywhere, sources=ips), replace(everywhere, targets=ips)
    return _apply_impairments(injection, fault.for_s, out, back)


@fault_handler(faults.BurstyLoss)
async def _inject_bursty_loss(injection: Injection, fault: faults.BurstyLoss) -> HitCounter:
    burst = BurstLossModel(fault.enter, fault.exit, fault.loss)
    return _apply_impairments(injection, fault.for_s, Impairment(burst=burst))


@fault_handler(faults.Duplication)
async def _inject_duplication(injection: Injection, fault: faults.Duplication) -> HitCounter:
    return _apply_impairments(injection, fault.for_s, Impairment(duplication=fault.probability))


@fault_handler(faults.Reordering)
async def _inject_reordering(injection: Injection, fault: faults.Reordering) -> HitCounter:
    held = Impairment(carrier="datagram", reordering=fault.probability, jitter_s=fault.seconds)
    return _apply_impairments(injection, fault.for_s, held)


@fault_handler(faults.Replay)
async def _inject_replay(injection: Injection, fault: faults.Replay) -> HitCounter:
    caught = Impairment(
        sources=injection.addresses_of(fault.node),
        duplication=fault.probability,
        duplicate_delay_s=fault.after_s,
    )
    return _apply_impairments(injection, fault.for_s, caught)


@fault_handler(faults.Corruption)
async def _inject_corruption(injection: Injection, fault: faults.Corruption) -> HitCounter:
    return _apply_impairments(injection, fault.for_s, Impairment(corruption=fault.probability))


@fault_handler(faults.Delay)
async def _inject_delay(injection: Injection, fault: faults.Delay) -> HitCounter:
    slow = Impairment(delay_s=fault.seconds)
    return _apply_impairments(
        injection, fault.for_s, *_make_bidirectional(injection, fault.node, slow)
    )


@fault_handler(faults.Jitter)
async def _inject_jitter(injection: Injection, fault: faults.Jitter) -> HitCounter:
    uneven = Impairment(jitter_s=fault.seconds)
    return _apply_impairments(
        injection, fault.for_s, *_make_bidirectional(injection, fault.node, uneven)
    )


@fault_handler(faults.BandwidthCap)
async def _inject_bandwidth_cap(injection: Injection, fault: faults.BandwidthCap) -> HitCounter:
    shaped = Impairment(
        sources=injection.addresses_of(fault.node),
        bytes_per_s=fault.bytes_per_s,
        queue_s=_BANDWIDTH_CAP_QUEUE_S,
    )
    return _apply_impairments(injection, fault.for_s, shaped)


@fault_handler(faults.Bufferbloat)
async def _inject_bufferbloat(injection: Injection, fault: faults.Bufferbloat) -> HitCounter:
    shaped = Impairment(sources=injection.addresses_of(fault.node), bytes_per_s=fault.bytes_per_s)
    return _apply_impairments(injection, fault.for_s, shaped)


@fault_handler(faults.MtuBlackHole)
async def _inject_mtu_black_hole(injection: Injection, fault: faults.MtuBlackHole) -> HitCounter:
    hole = Impairment(mtu_bytes=fault.mtu_bytes)
    return _apply_impairments(
        injection, fault.for_s, *_make_bidirectional(injection, fault.node, hole)
    )


@fault_handler(faults.HalfOpen)
async def _inject_half_open(injection: Injection, fault: faults.HalfOpen) -> HitCounter:
    instance = injection.running_instance(fault.node)
    counters = [
        stream.blackhole() for stream in (instance.host.streams if instance is not None else ())
    ]
    return lambda: sum(count() for count in counters)


@fault_handler(faults.Reset)
async def _inject_reset(injection: Injection, fault: faults.Reset) -> HitCounter:
    broken = Impairment(sources=injection.addresses_of(fault.node), resets=fault.count)
    return _apply_impairments(injection, fault.for_s, broken)


@fault_handler(faults.SlowLoris)
async def _inject_slow_loris(injection: Injection, fault: faults.SlowLoris) -> HitCounter:
    cluster = injection.cluster
    if fault.node not in cluster.machines:
        return no_hits
    outsider = cluster.fabric.hosts.get(_OUTSIDER_IP) or SimHost(cluster.fabric, _OUTSIDER_IP)
    assert isinstance(outsider, SimHost)
    disconnects: list[int] = []
    for _ in range(fault.connections):
        cluster.spawn(_send_slowly, injection, fault, outsider, disconnects)
    return lambda: len(disconnects)


async def _send_slowly(
    injection: Injection, fault: faults.SlowLoris, outsider: SimHost, disconnects: list[int]
) -> None:
    """Send one byte per second, and record it in `disconnects` if the node closes the stream."""
    address = injection.cluster.machines[fault.node].config.listen
    assert address is not None
    with trio.move_on_after(fault.for_s), suppress(OSError):
        async with await outsider.dial(address) as stream:
            try:
                for at in range(len(_SLOW_LORIS_REQUEST)):
                    await stream.send_all(_SLOW_LORIS_REQUEST[at : at + 1])
                    await trio.sleep(1.0)
            except trio.BrokenResourceError, trio.ClosedResourceError:
                disconnects.append(1)


@fault_handler(faults.FullBacklog)
async def _inject_full_backlog(injection: Injection, fault: faults.FullBacklog) -> HitCounter:
    full = Impairment(targets=injection.addresses_of(fault.node), full_backlog=True)
    return _apply_impairments(injection, fault.for_s, full)


@fault_handler(faults.AddressChange)
async def _inject_address_change(injection: Injection, fault: faults.AddressChange) -> HitCounter:
    if injection.running_instance(fault.node) is None:
        return no_hits
    count_hits = await kill_node(injection.cluster, fault.node)
    injection.cluster.change_address(fault.node)
    await start_unless_in_outage(injection.cluster, fault.node)
    return count_hits
