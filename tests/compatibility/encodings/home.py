"""The files of a home. A node ignores most of them if it cannot read them, and starts anyway."""

import os
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import trio

from gossipcache.client.checkouts.cache import CheckoutCache
from gossipcache.client.checkouts.repair import (
    DirectoryRecord,
    EntryStamp,
    _load_records,
    _save_records,
)
from gossipcache.client.launch.user_service import UserService
from gossipcache.client.transport.deadline import Deadline
from gossipcache.daemon.token_file import parse_token_file
from gossipcache.dht.membership.member import SavedMember, SavedMembers
from gossipcache.dht.membership.snapshot import MemberSnapshot
from gossipcache.files.stat_cache import CachedFile, FileStamp, StatCache
from gossipcache.files.stat_cache_files import StatCacheFile
from gossipcache.home.autostart_block import block_autostart, find_autostart_obstacle
from gossipcache.home.config_file import read_config_text, update_config
from gossipcache.home.directory import Home
from gossipcache.home.file_lock import FileLock
from gossipcache.home.host import ProcessIdentity
from gossipcache.home.identity import ensure_node_key_seed
from gossipcache.home.node_lock import (
    RunningNode,
    _read_hosts,
    find_lock_holder,
    find_running_node,
    lock_node,
    write_running_node,
)
from gossipcache.home.saved_addresses import (
    has_saved_members,
    read_invite_hosts,
    read_port,
    read_seed_addresses,
    write_invite_hosts,
    write_port,
    write_seed_addresses,
)
from gossipcache.home.settings import load_setting
from gossipcache.model.results import StoreLookup
from gossipcache.requests import TaskQuery
from gossipcache.ssh.known_hosts import KnownHost, read_known_hosts, remember_host
from gossipcache.system.disk import OsDisk
from gossipcache.system.journal import Journal
from gossipcache.system.real_env import create_real_env
from gossipcache.transfer.store.rows import LinkStamp, Segment
from gossipcache.transfer.store.sidecars import SidecarEntry, Sidecars
from tests.compatibility.encodings.sample import (
    ADDRESSES,
    ALICE,
    CLUSTER_ID,
    Encoding,
    Values,
    make_noise,
    temporary_directory,
)

_SAVED_MEMBER = SavedMember(ALICE.node_id, ADDRESSES, "dead", "alice")
_SETTINGS = {
    "listen": "[::1]:7",
    "join": "192.0.2.1:7,dns:node.example:8",
    "roles": "peer",
    "idle_timeout_s": "2h",
    "insecure_plaintext": "true",
    "store.min_free": "3GB",
    "transfer.download_rate": "10MiB/s",
}
_TOKENS = """\
# A comment.
read token-for-reading
write token-for-writing label=ci prefix=builds/ expires=2030-01-02
"""


def _pack_files(write: Callable[[Home], object]) -> bytes:
    with temporary_directory() as root:
        write(Home(root))
        paths = sorted(filter(Path.is_file, root.rglob("*")))
        files = {str(path.relative_to(root)): path.read_bytes() for path in paths}
    return msgspec.msgpack.encode(files)


def _in_home(write: Callable[[Home], object], read: Callable[[Home], Any]) -> Encoding:
    """Sample the names and the contents of the files that `write` creates in an empty home."""

    def unpack(data: bytes) -> Any:
        with temporary_directory() as root:
            for name, content in msgspec.msgpack.decode(data).items():
                path = root / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.touch(0o600)
                path.write_bytes(content)
            return read(Home(root))

    return Encoding(partial(_pack_files, write), unpack)


def _write_key(home: Home) -> None:
    with patch("os.urandom", make_noise):
        ensure_node_key_seed(home)


def _write_running_node(home: Home) -> None:
    process = ProcessIdentity(
        pid=7,
        host="host",
        boot_id="boot",
        uts_namespace="uts",
        pid_namespace="pid",
        start_ticks="9",
    )
    with patch("gossipcache.home.node_lock.identify_process", return_value=process):
        write_running_node(home, RunningNode(7, "background", "ready", {"zone": "a"}, "build"))


def _read_running_node(home: Home) -> list[Any]:
    with FileLock(home.path / "node.lock") as lock:
        lock.acquire(0)
        return [find_running_node(home), find_lock_holder(home)]


def _write_hosts(home: Home) -> None:
    for host in ("first", "second"):
        with patch("gossipcache.home.node_lock.get_host_name", return_value=host), lock_node(home):
            pass


def _read_config(home: Home) -> dict[str, Any]:
    return {key: load_setting(key, {}, read_config_text(home), "sample") for key in _SETTINGS}


def _open_snapshot(home: Home) -> MemberSnapshot:
    return MemberSnapshot(create_real_env(), home.members_path, CLUSTER_ID)


def _write_members(home: Home) -> None:
    trio.run(_open_snapshot(home).save, SavedMembers(listed=(_SAVED_MEMBER,)))


def _write_last_seen(home: Home) -> None:
    trio.run(_open_snapshot(home).save, SavedMembers(last_seen=(_SAVED_MEMBER,)))


def _read_members(home: Home) -> list[object]:
    return [trio.run(_open_snapshot(home).load).listed, has_saved_members(home)]


def _write_journal(home: Home) -> None:
    with closing(Journal.open(OsDisk(), home.path / "journal")) as journal:
        journal.put(b"compacted", b"value")
        journal.compact()
        journal.write([(b"replaced", b"old"), (b"deleted", b"old"), (b"empty", b"")])
        journal.write([(b"replaced", b"new"), (b"deleted", None)])


def _read_journal(home: Home) -> list[tuple[bytes, bytes]]:
    with closing(Journal.open(OsDisk(), home.path / "journal")) as journal:
        return sorted(journal.items())


def _open_sidecars(home: Home) -> Sidecars:
    return Sidecars(OsDisk(), Mock(get_sidecar_path=lambda _number: home.path / "sidecar"), Mock())


def _write_sidecar(home: Home) -> None:
    segment = Segment(1, 2, True, 3, b"key", 4, LinkStamp(5, 6, 7))
    reference = SidecarEntry(b"", b"payload", b"key", b"signature", "previous", 8, is_imported=True)
    _open_sidecars(home)._append(1, [SidecarEntry(make_noise(64), segments=(segment,)), reference])


def _write_stat_cache(home: Home) -> None:
    file = CachedFile(stamp=FileStamp(size=1, inode=2, mtime_ns=3, ctime_ns=4), content_id=b"id")
    cache = StatCache(files={b"a/b": file}, base=b"base", cid="model", top_names=(b"a",))
    StatCacheFile(home, "export", "/sample/output").save(cache)


def _check_out(home: Home) -> None:
    def write(path: Path) -> None:
        path.write_text("content")
        os.utime(path, ns=(10**18, 10**18))

    query = TaskQuery("team/.my model.bin", "tag", "blake3:" + make_noise(32).hex())
    store = StoreLookup({}, 100, (), {})
    checkouts = CheckoutCache(home.checkouts_path)
    path = checkouts.get_or_create(query, 7, write, lambda _ids: store, Deadline(0).check)
    path.with_name(".stamps").unlink()  # It contains inode numbers, and has a sample of its own.


def _write_checkout_stamps(home: Home) -> None:
    stamp = EntryStamp(size=1, inode=2, mtime_ns=3, ctime_ns=4, mode=5, target=b"target")
    entries = msgspec.Raw(msgspec.msgpack.encode({b"name": stamp}))
    _save_records(home.path, {b"a/b": DirectoryRecord(entries, verified=stamp)})


def _read_checkout_stamps(home: Home) -> Any:
    records = _load_records(home.path).items()
    return [[path, [*record.decode_entries().items()], record.verified] for path, record in records]


ENCODINGS = {
    "key file": _in_home(_write_key, ensure_node_key_seed),
    "added-hosts.json": _in_home(
        lambda home: remember_host(home, "user@host", KnownHost("ab", "ssh", "command", "dir")),
        read_known_hosts,
    ),
    "stamps of a checkout": _in_home(_write_checkout_stamps, _read_checkout_stamps),
    "config.toml": _in_home(lambda home: update_config(home, _SETTINGS), _read_config),
    "members.json": _in_home(_write_members, _read_members),
    "members.json with last addresses": _in_home(
        _write_last_seen, lambda home: trio.run(_open_snapshot(home).load)
    ),
    "node.hosts": _in_home(_write_hosts, _read_hosts),
    "node.invite-hosts": _in_home(
        lambda home: write_invite_hosts(home, CLUSTER_ID, ADDRESSES),
        lambda home: read_invite_hosts(home, CLUSTER_ID),
    ),
    "node.json": _in_home(_write_running_node, _read_running_node),
    "node.no-autostart": _in_home(
        lambda home: block_autostart(home, "reason"), find_autostart_obstacle
    ),
    "node.port": _in_home(lambda home: write_port(home, 258), read_port),
    "node.seeds": _in_home(
        lambda home: write_seed_addresses(home, list(map(str, ADDRESSES))), read_seed_addresses
    ),
    "journal": _in_home(_write_journal, _read_journal),
    "sidecar": _in_home(_write_sidecar, lambda home: list(_open_sidecars(home).read(1))),
    "stat cache": _in_home(
        _write_stat_cache, lambda home: StatCacheFile(home, "export", "/sample/output").load()
    ),
    "gateway tokens": Encoding(
        _TOKENS.encode, lambda data: parse_token_file(data.decode(), "sample")
    ),
}
VALUES: Values = {
    "bytes of a journal": partial(_pack_files, _write_journal),
    "files of a checkout": partial(_pack_files, _check_out),
    "name of a service": lambda: UserService(Home(Path("/sample/home"))).unit_path.name,
}
