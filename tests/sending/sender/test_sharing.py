"""Tests for the diagnosis of hosts that could not reach each other."""

from gossipcache.sending.sender.sharing import HostTraffic, find_separated_hosts
from gossipcache.ssh.messages.common import Done
from gossipcache.ssh.messages.send import HOST_PORT

PART_BYTES = 20 * 2**20


def make_host(name: str, *unreached: str) -> HostTraffic:
    done = Done(port=HOST_PORT, unreached=frozenset(unreached), part_bytes={"part": PART_BYTES})
    return HostTraffic(name, name, done)


def test_both_ends_of_a_failed_connection_are_separated() -> None:
    hosts = [make_host("a", "b"), make_host("b"), make_host("c")]
    assert find_separated_hosts(hosts, 2 * PART_BYTES) == {"a": HOST_PORT, "b": HOST_PORT}


def test_hosts_are_not_separated_when_they_finished_before_trying_to_connect() -> None:
    assert not find_separated_hosts([make_host("a"), make_host("b")], 2 * PART_BYTES)


def test_hosts_are_not_separated_when_a_third_has_relayed_the_data() -> None:
    hosts = [make_host("a", "b"), make_host("b", "a"), make_host("c")]
    assert not find_separated_hosts(hosts, PART_BYTES)


def test_host_is_not_separated_from_one_that_has_failed() -> None:
    assert not find_separated_hosts([make_host("a", "b"), HostTraffic("b", "b")], 2 * PART_BYTES)
