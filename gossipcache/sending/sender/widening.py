"""Decide whether the stream of a distant host gets further connections, and keeps them."""

from typing import NamedTuple

import trio

from gossipcache.sending.sender.login import Host
from gossipcache.ssh.lanes import Lanes

MIN_REMAINING_S = 7.0
"""The logins take about half of this."""
SLOW_START_S = 3.0
"""If less remains after the logins, new connections would only delay the last bytes."""
MIN_BYTES_PER_S = 256 * 1024
"""On a slower link, eight connections could starve each other until one times out."""
MIN_GAIN = 1.1
SAMPLE_INTERVAL_S = 1.0
MIN_TRIAL_S, MAX_TRIAL_S = 6.0, 20.0
TRIAL_BYTES = 64 * 2**20
"""Progress comes in bursts as large as the buffer for reordering."""
POLL_INTERVAL_S = 0.05


class _Sample(NamedTuple):
    time: float
    done_bytes: int
    sent_bytes: int

    def measure_rate(self, earlier: _Sample) -> float:
        return (self.done_bytes - earlier.done_bytes) / (self.time - earlier.time)


async def widen_stream(host: Host, lanes: Lanes, max_connections: int) -> None:
    """Try more connections once many seconds of content remain. Cancel this when `host` is done."""
    start = await _wait_for_long_stream(host)
    if not await lanes.log_in(max_connections - 1):
        return
    # We measure only now, because a new connection is fast until it has lost a few packets.
    single_rate = (await _take_sample(host, start)).measure_rate(start)
    if host.status.total_bytes - host.status.done_bytes < SLOW_START_S * single_rate:
        return
    await lanes.use()
    start = _get_sample(host)
    with trio.move_on_after(MAX_TRIAL_S):
        await trio.sleep(MIN_TRIAL_S)
        await _take_sample(host, start, min_bytes=TRIAL_BYTES)
    end = await _take_sample(host, start)
    if end.measure_rate(start) < MIN_GAIN * single_rate:
        await lanes.close()


async def _wait_for_long_stream(host: Host) -> _Sample:
    end = await _take_sample(host, _get_sample(host))
    while True:
        await trio.sleep(SAMPLE_INTERVAL_S)
        start, end = end, await _take_sample(host, end)
        rate = end.measure_rate(start)
        remaining_s = (host.status.total_bytes - end.done_bytes) / rate
        # While most blocks come from the host's own disk, the link is not the limit.
        is_sending = 2 * (end.sent_bytes - start.sent_bytes) >= end.done_bytes - start.done_bytes
        if is_sending and rate >= MIN_BYTES_PER_S and remaining_s >= MIN_REMAINING_S:
            return end


def _get_sample(host: Host) -> _Sample:
    return _Sample(host.progressed_at, host.status.done_bytes, host.stream_bytes)


async def _take_sample(host: Host, earlier: _Sample, min_bytes: int = 1) -> _Sample:
    """Return the host's latest report, once that is `min_bytes` ahead of `earlier`."""
    while True:
        sample = _get_sample(host)
        if sample.done_bytes >= earlier.done_bytes + min_bytes:
            return sample
        await trio.sleep(POLL_INTERVAL_S)
