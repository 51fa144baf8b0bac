"""Real libraries write `gossipcache://` URLs on one node, and read them on another."""

import os
import re
import sys
from operator import methodcaller
from pathlib import Path

import fsspec
import pytest

from gossipcache.testing import cluster
from tests.gateway.test_clients import run

pytestmark = [pytest.mark.external, pytest.mark.clients]

ROWS = {"day": [1, 1, 2, 2], "price": [5, 6, 7, 8]}


@pytest.fixture(scope="module")
def nodes():
    with cluster(nodes=2) as started:
        yield started


@pytest.fixture
def options(nodes):
    """Return the `storage_options` of the writer and of the reader."""
    return [{"home": str(node.home), "start": False} for node in nodes]


@pytest.fixture
def databases(options):
    duckdb = pytest.importorskip("duckdb")
    config = {"autoinstall_known_extensions": False}
    with duckdb.connect(config=config) as writer, duckdb.connect(config=config) as reader:
        for database, node_options in zip((writer, reader), options, strict=True):
            database.register_filesystem(fsspec.filesystem("gossipcache", **node_options))
        yield writer, reader


@pytest.mark.parametrize("suffix", ["parquet", "csv", "csv.gz", "json"])
def test_duckdb_reads_each_version_of_file(databases, suffix):
    writer, reader = databases
    url = f"gossipcache://duckdb/prices.{suffix}"
    for count in (300_000, 200_000):  # Each has several row groups.
        writer.execute(f"copy (select range as price from range({count})) to '{url}'")
        assert reader.execute(f"select sum(price) from '{url}'").fetchone() == (sum(range(count)),)


def test_duckdb_restores_database_that_was_exported_over_an_earlier_backup(databases):
    writer, reader = databases
    url = "gossipcache://duckdb/backup"
    for table in ("prices", "orders"):
        writer.execute(f"create table {table} as select range as amount from range(100)")
        writer.execute(f"export database '{url}'")
    reader.execute(f"import database '{url}'")
    assert reader.execute("show tables").fetchall() == [("orders",), ("prices",)]


def test_duckdb_overwrites_and_reads_partitions(databases):
    writer, reader = databases
    url = "gossipcache://duckdb/sales"
    for days in (3, 2):
        writer.execute(
            f"copy (select range % {days} as day, range as price from range(6)) to '{url}'"
            " (format parquet, partition_by (day), overwrite)"
        )
    query = f"select day, sum(price) from '{url}/*/*.parquet' group by day order by day"
    assert reader.execute(query).fetchall() == [(0, 6), (1, 9)]


@pytest.mark.parametrize(
    ("kind", "suffix"),
    [("parquet", "parquet"), ("feather", "arrow"), ("json", "json"), ("pickle", "pkl.gz")],
)
def test_pandas_reads_what_it_wrote(options, kind, suffix):
    pandas = pytest.importorskip("pandas")
    frame, url = pandas.DataFrame(ROWS), f"gossipcache://pandas/rows.{suffix}"
    getattr(frame, f"to_{kind}")(url, storage_options=options[0])
    assert getattr(pandas, f"read_{kind}")(url, storage_options=options[1]).equals(frame)


@pytest.mark.parametrize("suffix", ["csv", "csv.gz"])
def test_pandas_appends_rows_from_each_node(options, suffix):
    pandas = pytest.importorskip("pandas")
    frame, url = pandas.DataFrame(ROWS), f"gossipcache://pandas/log.{suffix}"
    frame[:2].to_csv(url, index=False, mode="a", storage_options=options[0])
    frame[2:].to_csv(url, index=False, mode="a", header=False, storage_options=options[1])
    assert pandas.read_csv(url, storage_options=options[0]).equals(frame)


def test_pyarrow_rewrites_and_reads_partitioned_dataset(options):
    pyarrow, dataset = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.dataset")
    writer, reader = (fsspec.filesystem("gossipcache", **item) for item in options)
    for behavior in ("error", "delete_matching"):
        dataset.write_dataset(
            pyarrow.table(ROWS),
            "pyarrow/sales",
            filesystem=writer,
            format="parquet",
            partitioning=["day"],
            partitioning_flavor="hive",
            basename_template=f"{behavior}-{{i}}.parquet",
            existing_data_behavior=behavior,
        )
    writer.mv("pyarrow/sales", "pyarrow/archive")
    table = dataset.dataset("pyarrow/archive", filesystem=reader, partitioning="hive").to_table()
    assert table.to_pydict() == ROWS
    assert reader.ls("pyarrow", detail=False) == ["pyarrow/archive"]


def test_pyarrow_suite_passes(nodes):
    pytest.importorskip("pyarrow")
    suite = Path(__file__).with_name("pyarrow_suite.py")
    # pyarrow's tests have markers and warnings that our configuration does not allow.
    options = ("-c", os.devnull, "--noconftest", "-p", "no:cacheprovider")
    command = (sys.executable, "-m", "pytest", *options, suite)
    output = run(*command, SUITE_URL="gossipcache://suite", GOSSIPCACHE_HOME=str(nodes[0].home))
    summary = output.splitlines()[-1]
    assert "passed" in summary
    assert not re.search("skipped|xfailed", summary)


@pytest.mark.parametrize("scheduler", ["threads", "processes"])
def test_dask_overwrites_and_reads_partitions(options, scheduler):
    dask, dataframe = pytest.importorskip("dask"), pytest.importorskip("dask.dataframe")
    frame, url = dataframe.from_dict(ROWS, npartitions=2), f"gossipcache://dask/{scheduler}"
    with dask.config.set(scheduler=scheduler, num_workers=2):
        for rows in (frame.repartition(npartitions=3), frame):
            rows.to_parquet(f"{url}/parquet", overwrite=True, storage_options=options[0])
        frame.to_csv(f"{url}/rows.csv", single_file=True, index=False, storage_options=options[0])
        results = dask.compute(
            dataframe.read_parquet(f"{url}/parquet", storage_options=options[1]),
            dataframe.read_csv(f"{url}/rows.csv", storage_options=options[1]),
        )
    assert [result.to_dict("list") for result in results] == [ROWS, ROWS]


def test_dask_process_reads_version_of_open_file(options):
    dask = pytest.importorskip("dask")
    writer, reader = (fsspec.filesystem("gossipcache", **item) for item in options)
    writer.pipe("dask/open", b"old rows")
    with reader.open("dask/open") as file:
        file.seek(1)
        writer.pipe("dask/open", b"new rows")
        assert dask.delayed(methodcaller("read"))(file).compute(scheduler="processes") == b"ld rows"
