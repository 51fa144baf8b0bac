"""Run libtorrent as a seeder or a leecher, controlled through stdin.

    torrent.py seed FILE IP:PORT
    torrent.py leech DIRECTORY IP:PORT

The seeder prints "ready TORRENT_HEX". The leecher prints "ready" and then reads commands.
"IP:PORT[,IP:PORT...] TORRENT_HEX" downloads from those peers and prints "done" once all pieces are
verified and flushed. "clear" stops seeding, deletes the download and prints "cleared".
"""

import shutil
import sys
import time
from pathlib import Path

import libtorrent as lt

TUNED_SETTINGS = {"aio_threads": 2, "hashing_threads": 1}
"""Tuned on two cores; the defaults are slower."""


def create_session(address):
    return lt.session(
        {
            "listen_interfaces": address,
            "enable_dht": False,
            "enable_lsd": False,
            "enable_upnp": False,
            "enable_natpmp": False,
            "enable_outgoing_utp": False,
            "enable_incoming_utp": False,
            "allow_multiple_connections_per_ip": True,
            "alert_mask": lt.alert.category_t.storage_notification
            | lt.alert.category_t.status_notification
            | lt.alert.category_t.error_notification,
            **TUNED_SETTINGS,
        }
    )


def seed(path, address):
    files = lt.file_storage()
    lt.add_files(files, str(path))
    creator = lt.create_torrent(files, flags=lt.create_torrent.v1_only)
    lt.set_piece_hashes(creator, str(path.parent))
    encoded = lt.bencode(creator.generate())
    params = lt.add_torrent_params()
    params.ti = lt.torrent_info(lt.bdecode(encoded))
    params.save_path = str(path.parent)
    params.flags |= lt.torrent_flags.seed_mode
    ses = create_session(address)
    ses.add_torrent(params)
    print("ready", encoded.hex(), flush=True)
    sys.stdin.read()


def wait_for(ses, kind):
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        ses.wait_for_alert(500)
        for alert in ses.pop_alerts():
            if isinstance(alert, kind):
                return
    raise TimeoutError(kind.__name__)


def leech(directory, address):
    ses = create_session(address)
    print("ready", flush=True)
    handle = None
    for line in sys.stdin:
        if line == "clear\n":
            remove_torrent_and_data(ses, handle, directory)
            print("cleared", flush=True)
            continue
        peers, encoded = line.split()
        params = lt.add_torrent_params()
        params.ti = lt.torrent_info(lt.bdecode(bytes.fromhex(encoded)))
        params.save_path = str(directory)
        params.flags &= ~(lt.torrent_flags.paused | lt.torrent_flags.auto_managed)
        handle = ses.add_torrent(params)
        for peer in peers.split(","):
            host, port = peer.split(":")
            handle.connect_peer((host, int(port)))
        wait_for(ses, lt.torrent_finished_alert)
        handle.flush_cache()
        wait_for(ses, lt.cache_flushed_alert)
        print("done", flush=True)


def remove_torrent_and_data(ses, handle, directory):
    ses.remove_torrent(handle)
    wait_for(ses, lt.torrent_removed_alert)
    for child in directory.iterdir():
        shutil.rmtree(child) if child.is_dir() else child.unlink()


if __name__ == "__main__":
    role, path, address = sys.argv[1:]
    {"seed": seed, "leech": leech}[role](Path(path), address)
