"""Measure how many bytes a read of one column of a Parquet file moves between nodes."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from bench.gateway import get_gateway_address
from bench.measure import MIB
from bench.nodes import read_metric
from bench.report import BenchmarkParams, Figure, Report
from gossipcache.testing import LocalNode, cluster

NAME = "bench/table.parquet"
COLUMN_COUNT = 32
COLUMN = "column-13"
CHUNK_BYTES = 4 * MIB
"""The size of one column in one row group."""
VALUE_BYTES = 8
MAX_AMPLIFICATION = 2.5
POLL_INTERVAL_S = 0.1


def measure_columns(job: BenchmarkParams) -> Report:
    """Count the bytes that pyarrow moves to read one column, through fsspec and S3."""
    from pyarrow import fs, parquet

    from gossipcache.client.fsspec import CacheFileSystem

    file = job.directory / "table.parquet"
    _write_table(file, job.size_bytes)
    figures = []
    with cluster(2, {"gateway.listen": "127.0.0.1:0"}) as (source, reader):
        source.import_file(file, NAME)
        endpoint = f"http://{get_gateway_address(reader)}/s3"
        file_systems: dict[str, Any] = {
            "fsspec": CacheFileSystem(str(reader.home), start=False),
            "S3": fs.S3FileSystem(endpoint_override=endpoint, anonymous=True, region="us-east-1"),
        }
        expected = parquet.read_table(file, columns=[COLUMN])
        for interface, file_system in file_systems.items():
            sent_before = _count_sent_bytes(source, reader)
            table = parquet.read_table(NAME, columns=[COLUMN], filesystem=file_system)
            if not table.equals(expected):
                raise RuntimeError(f"cannot measure {interface}: it returned the wrong values")
            sent_bytes = _count_sent_bytes(source, reader) - sent_before
            job.log(f"{interface}: {sent_bytes / MIB:.0f} MiB for {table.nbytes / MIB:.0f} MiB")
            ratio = sent_bytes / table.nbytes
            figures.append(Figure(f"{interface}: moved to read", ratio, at_most=MAX_AMPLIFICATION))
            reader.delete(NAME, local=True)
    return Report(figures)


def _write_table(path: Path, size_bytes: int) -> None:
    """Write a Parquet file of random integers, which no encoding can shrink."""
    import pyarrow
    from pyarrow import parquet

    def generate_chunk() -> Any:
        buffers = [None, pyarrow.py_buffer(os.urandom(CHUNK_BYTES))]
        return pyarrow.Array.from_buffers(pyarrow.int64(), CHUNK_BYTES // VALUE_BYTES, buffers)

    names = [f"column-{number}" for number in range(COLUMN_COUNT)]
    schema = pyarrow.schema([(name, pyarrow.int64()) for name in names])
    with parquet.ParquetWriter(path, schema, compression="none", use_dictionary=False) as writer:
        for _ in range(max(1, size_bytes // (COLUMN_COUNT * CHUNK_BYTES))):
            writer.write_table(pyarrow.table([generate_chunk() for _ in names], schema=schema))


def _count_sent_bytes(source: LocalNode, reader: LocalNode) -> float:
    """Return what `source` has sent, once `reader` has stopped downloading in the background."""
    while read_metric(reader.home, "downloads"):
        time.sleep(POLL_INTERVAL_S)
    return read_metric(source.home, "sent_bytes_total")
