"""Measure how the store scales with the number of tasks."""

from __future__ import annotations

import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path, PurePath
from statistics import median

from bench.report import BenchmarkParams, Figure, Report
from gossipcache.auth.trust import LOOPBACK_CLUSTER
from gossipcache.model.config import StoreConfig
from gossipcache.model.ids import derive_task_id
from gossipcache.protocol.manifest import Manifest, sign_manifest
from gossipcache.protocol.signing import Identity
from gossipcache.system.disk import OsDisk
from gossipcache.transfer.merkle import DigestTree, hash_piece
from gossipcache.transfer.store.recovery import open_store
from gossipcache.transfer.store.store import Store

LARGE_STORE_TASKS = 100_000
SMALL_STORE_TASKS = 1_000
BATCH_SIZE = 1_000
PIECE_BYTES = 4 * 2**20
LOOKUP_COUNT = 200_000
OPEN_TIME_GOAL_S = 2.0
MEMORY_GOAL_MIB = 200.0


def measure_large_store(job: BenchmarkParams) -> Report:
    """Measure open time, memory and lookup cost of a store with 100,000 tasks.

    Each run opens the store in a fresh process, without a node. A small store serves as the
    control, to show whether lookups depend on the number of tasks.
    """
    samples: dict[str, list[float]] = {}
    for count in (SMALL_STORE_TASKS, LARGE_STORE_TASKS):
        root = job.directory / f"store-{count}"
        started = time.perf_counter()
        _fill_store(root, count)
        job.log(f"created {count} tasks in {time.perf_counter() - started:.1f} s")
        for _ in range(job.runs):
            command = [sys.executable, "-m", "bench.large_store", str(root)]
            result = subprocess.run(command, check=True, capture_output=True, text=True)
            for name, value in json.loads(result.stdout).items():
                samples.setdefault(f"{count} tasks: {name}", []).append(value)
            job.log(f"{count} tasks: {result.stdout.strip()}")
    goals = {
        f"{LARGE_STORE_TASKS} tasks: open (CPU)": OPEN_TIME_GOAL_S,
        f"{LARGE_STORE_TASKS} tasks: open": OPEN_TIME_GOAL_S,
        f"{LARGE_STORE_TASKS} tasks: peak memory": MEMORY_GOAL_MIB,
    }
    units = {"open": "s", "open (CPU)": "s", "peak memory": "MiB", "lookup": "µs"}
    figures = [
        Figure(name, median(values), units[name.partition(": ")[2]], at_most=goals.get(name))
        for name, values in samples.items()
    ]
    return Report(figures)


def _open_bench_store(root: Path) -> Store:
    return open_store(OsDisk(), PurePath(root), time.time, StoreConfig(quota_bytes=2**50))


def _fill_store(root: Path, count: int) -> None:
    store, identity = _open_bench_store(root), Identity(bytes(32))
    for at in range(0, count, BATCH_SIZE):
        packing = store.pack()
        for number in range(at, min(count, at + BATCH_SIZE)):
            content, cid = os.urandom(64), f"task {number}"
            tree = DigestTree(hash_piece(content))
            manifest = Manifest(
                cluster_id=LOOPBACK_CLUSTER.cluster_id,
                task_id=derive_task_id(cid, ""),
                cid=cid,
                tag="",
                generation=1,
                kind="file",
                size=len(content),
                listing_size=0,
                piece_size=PIECE_BYTES,
                root=tree.root,
                digest=f"blake3:{tree.digests.hex()}",
                created_at=int(time.time()),
                expires_at=None,
                copies=1,
            )
            packing.add(sign_manifest(manifest, identity), tree, content)
        store.mark_published(*store.adopt_all(packing))
        packing.discard()
    store.close()


def _measure_open_and_lookup(root: Path) -> dict[str, float]:
    started, cpu_started_s = time.perf_counter(), time.process_time()
    store = _open_bench_store(root)
    opened_s, cpu_s = time.perf_counter() - started, time.process_time() - cpu_started_s
    ids = [task.task_id for task in store.tasks()][:SMALL_STORE_TASKS]
    started = time.process_time()
    for number in range(LOOKUP_COUNT):
        store.require(ids[number % len(ids)])
    lookup_s = (time.process_time() - started) / LOOKUP_COUNT
    peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    store.close()
    return {
        "open": round(opened_s, 3),
        "open (CPU)": round(cpu_s, 3),
        "peak memory": round(peak_mib, 1),
        "lookup": round(lookup_s * 1e6, 3),
    }


if __name__ == "__main__":
    print(json.dumps(_measure_open_and_lookup(Path(sys.argv[1]))))
