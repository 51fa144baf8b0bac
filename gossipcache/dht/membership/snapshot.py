"""Persist known members in the node's home directory, so that a restart can rejoin the cluster.

Seeds alone are not enough: they may have been decommissioned, or may still be down after a power
failure.
"""

import json
import logging
from functools import partial
from pathlib import PurePath
from typing import Any, Protocol, get_args

import trio

from gossipcache.dht.membership.absent import MAX_ABSENT_MEMBERS
from gossipcache.dht.membership.member import MAX_SAVED_MEMBERS, SavedMember, SavedMembers
from gossipcache.errors import GossipcacheError
from gossipcache.model.ids import NODE_ID_BYTES, NodeId, parse_address
from gossipcache.protocol.messages.membership import MemberState
from gossipcache.system.env import Env
from gossipcache.system.filesystem import write_file_atomically
from gossipcache.system.state_files import read_state_file

SNAPSHOT_FILE_NAME = "members.json"
WRITE_DEBOUNCE_S = 0.2
"""The delay between a change and the write, because changes tend to arrive in bursts."""
MIN_WRITE_INTERVAL_S = 2.0
"""Applies to a full list, which is only a sample. A shorter one must name every member."""
WRITE_RETRY_INTERVAL_S = 30.0
_FORMAT_VERSION = 1
_MAX_FILE_BYTES = 64 * 1024

_log = logging.getLogger(__name__)


class _SnapshotSource(Protocol):
    version: int

    def take_snapshot(self) -> SavedMembers: ...

    async def wait_for_change(self, last_version: int) -> int: ...


class MemberSnapshot:
    """The snapshot file, which is loaded at startup and rewritten as members change."""

    def __init__(self, env: Env, path: PurePath, cluster_id: bytes) -> None:
        self._env = env
        self._path = path
        self._cluster_id = cluster_id
        self._written: SavedMembers | None = None
        """The current file contents, or None if the file must be rewritten."""
        self._write_lock = trio.Lock()

    async def load(self) -> SavedMembers:
        """Load the saved members.

        The result is empty if the file is missing or corrupt, or belongs to another cluster. Raises
        the errors of `read_state_file`.
        """
        consequence = "pass `join` with the address of another member"
        read = partial(read_state_file, self._env.disk, self._path, _MAX_FILE_BYTES, consequence)
        data = await self._env.workers.run(read)
        try:
            self._written = SavedMembers() if data is None else self._parse(data)
            return self._written or SavedMembers()
        except (ValueError, KeyError, TypeError, GossipcacheError) as error:
            _log.warning("cannot read member snapshot %s: %s", self._path, error)
        return SavedMembers()

    async def save(self, members: SavedMembers) -> None:
        """Rewrite the file, unless it already lists `members`."""
        async with self._write_lock:
            if members != self._written:
                await self._env.workers.run(lambda: self._write(members))
                self._written = members

    async def save_loop(self, membership: _SnapshotSource) -> None:
        """Rewrite the file whenever the snapshot changes, until cancelled."""
        has_failed = False
        while True:
            version = membership.version
            await trio.sleep(WRITE_DEBOUNCE_S)
            members = membership.take_snapshot()
            if members == self._written:
                await membership.wait_for_change(version)
                continue
            try:
                await self.save(members)
            except (OSError, GossipcacheError) as error:
                if not has_failed:
                    _log.warning("cannot write member snapshot %s, retrying: %s", self._path, error)
                has_failed = True
                await trio.sleep(WRITE_RETRY_INTERVAL_S)
            else:
                has_failed = False
                if len(members.listed) >= MAX_SAVED_MEMBERS:
                    await trio.sleep(MIN_WRITE_INTERVAL_S)

    def _parse(self, data: bytes) -> SavedMembers | None:
        fields = json.loads(data)
        if fields["version"] != _FORMAT_VERSION or fields["cluster"] != self._cluster_id.hex():
            return None
        listed = fields["members"]
        last_seen = fields.get("last_seen", [])  # An earlier build did not write it.
        return SavedMembers(
            listed=tuple(map(_parse_member, listed[:MAX_SAVED_MEMBERS])),
            last_seen=tuple(map(_parse_member, last_seen[:MAX_ABSENT_MEMBERS])),
        )

    def _write(self, members: SavedMembers) -> None:
        fields = {
            "version": _FORMAT_VERSION,
            "cluster": self._cluster_id.hex(),
            "members": list(map(_format_member, members.listed)),
            "last_seen": list(map(_format_member, members.last_seen)),
        }
        write_file_atomically(
            self._env.disk, self._path, json.dumps(fields, indent=1).encode() + b"\n"
        )


def _format_member(member: SavedMember) -> dict[str, Any]:
    return {
        "id": member.node_id.hex(),
        "addresses": [str(address) for address in member.addresses],
        "state": member.state,
        "name": member.name,
    }


def _parse_member(fields: dict[str, Any]) -> SavedMember:
    node_id = bytes.fromhex(str(fields["id"]))
    if len(node_id) != NODE_ID_BYTES:
        raise ValueError(f"invalid node ID length: {len(node_id)}")
    addresses = tuple(parse_address(str(address)) for address in fields["addresses"])
    state = fields["state"]
    if state not in get_args(MemberState):
        raise ValueError(f"invalid member state: {state!r}")
    return SavedMember(NodeId(node_id), addresses, state, str(fields["name"]))
