"""Tests for the data of the `delta` benchmark."""

import sqlite3
import tarfile
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from bench import delta_data
from bench.delta_data import Dataset, generate_steps, prepare_dataset
from bench.measure import MIB


@pytest.fixture(scope="module")
def dataset(tmp_path_factory: pytest.TempPathFactory) -> Dataset:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(delta_data, "MIN_SIZE_BYTES", 4 * MIB)
        return prepare_dataset(tmp_path_factory.mktemp("dataset"), MIB, None, print)


def test_generate_steps_changes_few_weights_by_one_unit() -> None:
    steps = generate_steps(MIB, seed=0)
    before = next(steps).astype(int)
    difference = next(steps) - before
    assert set(np.unique(difference)) == {-1, 0, 1}
    assert np.mean(difference != 0) == pytest.approx(0.015, rel=0.05)


@pytest.mark.slow
def test_header_pair_moves_weights(dataset: Dataset) -> None:
    old, new = dataset.pairs["header"]
    assert new.stat().st_size > old.stat().st_size


@pytest.mark.slow
def test_tar_pair_adds_files(dataset: Dataset) -> None:
    old, new = dataset.pairs["site-tar"]
    with tarfile.open(old) as old_tar, tarfile.open(new) as new_tar:
        assert set(old_tar.getnames()) < set(new_tar.getnames())


@pytest.mark.slow
def test_sqlite_pair_updates_one_percent_of_rows(dataset: Dataset) -> None:
    tables = []
    for path in dataset.pairs["sqlite"]:
        with closing(sqlite3.connect(path)) as database:
            tables.append(set(database.execute("SELECT * FROM events")))
    old, new = tables
    assert len(new - old) == len(old) // 100


@pytest.mark.slow
def test_prepare_dataset_loads_existing_layout(dataset: Dataset, tmp_path: Path) -> None:
    assert prepare_dataset(tmp_path, MIB, dataset.versions[0].parent.parent, print) == dataset


def test_prepare_dataset_fails_when_weights_are_missing(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        prepare_dataset(tmp_path / "generated", MIB, tmp_path, print)
