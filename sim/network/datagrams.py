"""Simulated UDP, with loss, delay, duplication, corruption and reordering."""

import errno
import os
from collections import deque
from functools import partial

import trio

from gossipcache.model.ids import Address
from gossipcache.system.env import DatagramRefused, DatagramSocket
from sim.network.fabric import Endpoint
from sim.network.impairment import Packet

MAX_DATAGRAM_BYTES = 65_507
_IP_UDP_HEADER_BYTES = 28
_RECEIVE_QUEUE_CAPACITY = 4096


class SimDatagramSocket(DatagramSocket):
    """A UDP socket on a simulated host."""

    def __init__(self, host: Endpoint, address: Address) -> None:
        self._host = host
        self._fabric = host.fabric
        self._address = address
        self._labels: dict[Address, str] = {}
        self._arrived: deque[tuple[bytes, Address] | DatagramRefused] = deque()
        self._receiver: trio.lowlevel.Task | None = None
        self._closed = False

    def send_to(self, data: bytes, address: Address) -> None:
        if self._closed or self._host.is_dead:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        if len(data) > MAX_DATAGRAM_BYTES:
            raise OSError(errno.EMSGSIZE, os.strerror(errno.EMSGSIZE))
        size = len(data) + _IP_UDP_HEADER_BYTES
        packet = Packet(self._host.ip, address.host, size, "datagram")
        fabric = self._fabric
        if fabric.is_blocked(packet):
            return
        for extra_delay_s in (0.0, *fabric.sample_duplicate_delays(packet)):
            lost = fabric.should_drop(packet)
            arrives = fabric.reserve_transmission(self._host, packet) + extra_delay_s
            if not lost:
                arrived = fabric.maybe_corrupt(packet, bytes(data))
                fabric.clock.call_at(arrives, self._deliver, arrived, address, fabric.clock.now)

    async def receive(self) -> tuple[bytes, Address]:
        """Return the next datagram and its source address. Raises `DatagramRefused`."""
        if self._arrived or self._closed:
            await trio.lowlevel.checkpoint()
        while not self._arrived:
            if self._closed:
                raise trio.ClosedResourceError("this socket is closed")
            self._receiver = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort_receive)
        arrived = self._arrived.popleft()
        if isinstance(arrived, DatagramRefused):
            raise arrived
        return arrived

    @property
    def queued_count(self) -> int:
        """Number of unread datagrams."""
        return len(self._arrived)

    def close(self) -> None:
        self._closed = True
        self._wake_receiver()

    def try_enqueue(self, arrived: tuple[bytes, Address] | DatagramRefused) -> bool:
        """Queue a datagram or ICMP error. Return False if the socket is full or closed."""
        if self._closed or len(self._arrived) >= _RECEIVE_QUEUE_CAPACITY:
            return False
        self._arrived.append(arrived)
        self._wake_receiver()
        return True

    def _wake_receiver(self) -> None:
        receiver, self._receiver = self._receiver, None
        if receiver is not None:
            trio.lowlevel.reschedule(receiver)

    def _abort_receive(self, _raise_cancel: object) -> trio.lowlevel.Abort:
        self._receiver = None
        return trio.lowlevel.Abort.SUCCEEDED

    def _deliver(self, data: bytes, address: Address, sent_s: float) -> None:
        target = self._fabric.find_reachable_host(address.host)
        if target is None:
            return
        self._fabric.trace.record_delivery("datagram", self._trace_label(address), data, sent_s)
        if not target.receive_datagram(data, self._address, address):
            target.missed_packets += 1
            refuse = partial(self._on_port_unreachable, address)
            self._fabric.send_control_packet(target, self._host.ip, refuse, "datagram")

    def _trace_label(self, address: Address) -> str:
        label = self._labels.get(address)
        if label is None:
            label = self._labels[address] = f"{self._address}>{address}"
        return label

    def _on_port_unreachable(self, address: Address) -> None:
        self.try_enqueue(DatagramRefused(address))
