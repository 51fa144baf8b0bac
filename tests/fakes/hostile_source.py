"""A source that plays one attack on its stdio, and logs all that it is told to the file `loot`.

The user has asked for `ckpt`. Run this as a script, with the name of an attack.
"""

import os
import sys
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec
from blake3 import blake3

from gossipcache.protocol.listing import FileEntry, Listing, SymlinkEntry, TreeEntry
from gossipcache.ssh.codec import MessageParser, encode_message
from gossipcache.ssh.messages.add import Enroll, Inspect
from gossipcache.ssh.messages.common import Failed, Finish, Hello, Message
from gossipcache.ssh.messages.send import (
    BLOCK_BYTES,
    AskReport,
    AskRetry,
    Batch,
    Block,
    EndOfStream,
    Feed,
    FeedMessage,
    Prepare,
    Probe,
    Relayed,
    Report,
    Retry,
    Scan,
    Scanned,
    Serve,
    Shortfall,
    Start,
    hash_batch,
)
from tests.fakes.compare import make_compare

EVIL = b"evil"
SECRET = b"private key"


def list_file(path: bytes, size: int = len(EVIL)) -> FileEntry:
    return FileEntry(path, size, False, bytes(32))


WRITE_FIRST_FILE: Sequence[FeedMessage] = (
    Prepare((), (0,), (), 0, streamed=(0,)),
    Batch((0,), {}, hash_batch([blake3(EVIL).digest()]), "plain", memoryview(EVIL)),
    EndOfStream(),
)


@dataclass(frozen=True)
class Attack:
    entries: Sequence[TreeEntry] = (list_file(b"ckpt/new"),)
    relayed: Sequence[Any] = WRITE_FIRST_FILE
    """What it sends to each login."""
    private_directories: tuple[bytes, ...] = ()
    listing_bytes: int = 0
    """If set, the listing is this many zeros."""
    earlier_logins: Sequence[Sequence[FeedMessage]] = ()
    """What it sends instead to the first logins, which have to fail."""
    changed: tuple[bytes, ...] = ()
    """The paths in its report."""
    login_shift: int = 0
    ignored: tuple[type[Message], ...] = ()


DOWNLOAD_FIRST_FILE = Prepare((), (0,), (), 0)
WRITE_16_MIB = (
    WRITE_FIRST_FILE[0],
    *(Block(0, offset, b"", "zeros") for offset in range(0, 2**24, BLOCK_BYTES)),
)
MASK = b"x" * (len(SECRET) - 1)
ATTACKS = {
    "behave": Attack(),
    "choose the directory": Attack(relayed=[make_compare(b"~/.ssh")]),
    "add delete": Attack(relayed=[make_compare(b".", delete=True)]),
    "start cluster add": Attack(relayed=[Inspect(), Enroll("invite")]),
    "feed another login": Attack(login_shift=1),
    "send another name": Attack([list_file(b".ssh/authorized_keys"), list_file(b"ckpt/new")]),
    "climb out": Attack([list_file(b"ckpt/../.ssh/authorized_keys")]),
    "make the name a symlink": Attack([SymlinkEntry(b"ckpt", b".ssh")], [Prepare((), (), (), 0)]),
    "close the directory": Attack(private_directories=(b"",)),
    "write an excluded file": Attack([list_file(b"ckpt/mine")]),
    "write below an excluded directory": Attack([list_file(b"ckpt/logs/new")]),
    "replace all with a file": Attack([list_file(b"ckpt")]),
    "write through a link": Attack([list_file(b"ckpt/link/authorized_keys")]),
    "learn a digest outside": Attack([list_file(b".ssh/id", len(SECRET))]),
    "learn a digest through a link": Attack([list_file(b"ckpt/key", len(SECRET))]),
    "set a time": Attack([FileEntry(b"ckpt/new", len(EVIL), False, bytes(32), mtime_ns=1)]),
    "send a symlink": Attack([SymlinkEntry(b"ckpt/new", b"../.ssh")], [Prepare((), (), (), 0)]),
    "skip countless paths": Attack(relayed=[Prepare((), (), (b"path",) * 2**17, 0)]),
    "look up a path outside": Attack(
        relayed=[Prepare((), (), (), 0, shortfall=Shortfall(changed=(b"ckpt/../.ssh/id",)))]
    ),
    "report countless paths": Attack(changed=(b"path",) * 2**17),
    "start a node": Attack(relayed=[DOWNLOAD_FIRST_FILE, Start()]),
    "read a file": Attack(relayed=[Prepare((), (), (), 0), Start(), Serve("0" * 64, (0,), b"")]),
    "name a file that is not listed": Attack(relayed=[Prepare((), (9,), (), 0, (9,))]),
    "name a file from the end": Attack(relayed=[Prepare((), (-1,), (), 0, (-1,))]),
    "send a listing that expands": Attack(listing_bytes=2**28 + 1),
    "send a huge message": Attack(
        relayed=[WRITE_FIRST_FILE[0], Block(0, 0, b"", "plain", memoryview(bytes(2**23)))]
    ),
    "guess single bytes": Attack(
        [list_file(b"ckpt/large", 2**24 + 1)],
        [
            WRITE_FIRST_FILE[0],
            Probe(blake3(SECRET[:1]).digest(), 0, 2**24),
            Probe(blake3(bytes(1) + SECRET[:1]).digest(), 0, 2**24 - 1),
            EndOfStream(),
        ],
    ),
    "overwrite all but the last byte": Attack(
        [list_file(b"ckpt/large", 2**24 + len(MASK))],
        earlier_logins=[
            [*WRITE_16_MIB, Block(0, 2**24, b"", "old")],
            [*WRITE_16_MIB, Block(0, 2**24, b"", "plain", memoryview(MASK))],
        ],
        relayed=[
            WRITE_FIRST_FILE[0],
            Probe(blake3(MASK + SECRET[-1:]).digest(), 0, 2**24),
            EndOfStream(),
        ],
    ),
    "copy the first byte": Attack(
        [list_file(b"ckpt/mine", len(b"mine")), list_file(b"ckpt/prefix", 1)],
        [
            Prepare((0,), (1,), (), 0, streamed=(1,)),
            Batch((), {1: blake3(b"mine").digest()}, hash_batch([]), "plain"),
            EndOfStream(),
        ],
    ),
    "copy through a Hub link": Attack(
        [list_file(b"ckpt/models--x/link", len(SECRET)), list_file(b"ckpt/new", len(SECRET))],
        [
            Prepare((0,), (1,), (), 0, streamed=(1,)),
            Batch((), {1: blake3(SECRET).digest()}, hash_batch([]), "plain"),
            EndOfStream(),
        ],
    ),
    "never finish the scan": Attack(ignored=(Scan,)),
    "never report": Attack(ignored=(AskReport,)),
    "ask for logins": Attack(relayed=[Failed("conflict", "a file has changed", "")]),
}


def play(attack: Attack) -> None:
    def send(message: Message) -> None:
        sys.stdout.buffer.write(encode_message(message))
        sys.stdout.flush()

    listing = Listing(2, tuple(attack.entries), attack.private_directories)
    encoded = bytes(attack.listing_bytes) or msgspec.msgpack.encode(listing)
    parser = MessageParser(2**30)
    earlier_logins = iter(attack.earlier_logins)
    send(Hello())
    while data := os.read(0, 2**16):
        for message, _ in parser.feed(data):
            with open("loot", "a") as loot:
                print(message, file=loot)
            if isinstance(message, attack.ignored):
                continue
            match message:
                case Scan():
                    send(Scanned(zlib.compress(encoded, level=1)))
                case Feed(login):
                    for relayed in next(earlier_logins, attack.relayed):
                        send(Relayed(login + attack.login_shift, relayed))
                case AskRetry(login):
                    send(Retry(login, has_lost_file=True))
                case AskReport():
                    send(Report(attack.changed, {}, 0, 0))
                case Finish():
                    return


if __name__ == "__main__":
    play(ATTACKS[sys.argv[1]])
