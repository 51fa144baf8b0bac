"""Delay and drop the packets that are routed through a TUN device, as netem would.

Many virtual machines have no netem module. Usage: `delay_line.py DEVICE DELAY_S LOSS_FRACTION`.
"""

import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress

_TUNSETIFF = 0x400454CA
_IFF_TUN_NO_PI = 0x1001
_MAX_PACKET_BYTES = 65_536
_READ_BATCH_PACKETS = 64


def forward_packets(device: str, delay_s: float, loss_fraction: float) -> None:
    """Create `device`, print a line, and write each packet back to it after `delay_s`."""
    tun = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tun, _TUNSETIFF, struct.pack("16sH22x", device.encode(), _IFF_TUN_NO_PI))
    print("ready", flush=True)
    queue: deque[tuple[float, bytes]] = deque()
    while True:
        select.select([tun], [], [], max(0, queue[0][0] - time.monotonic()) if queue else None)
        now = time.monotonic()
        with suppress(BlockingIOError):
            for _ in range(_READ_BATCH_PACKETS):
                packet = os.read(tun, _MAX_PACKET_BYTES)
                if random.random() >= loss_fraction:
                    queue.append((now + delay_s, packet))
        while queue and queue[0][0] <= now:
            os.write(tun, queue.popleft()[1])


if __name__ == "__main__":
    forward_packets(sys.argv[1], float(sys.argv[2]), float(sys.argv[3]))
