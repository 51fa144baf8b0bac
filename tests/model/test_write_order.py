"""Tests for the order in which the files of folders are written."""

import pytest

from gossipcache.model.write_order import plan_stages


@pytest.mark.parametrize(
    ("written", "stages"),
    [
        ("c/z c/y c/DONE", "c/z c/y | c/DONE"),
        ("c/a c/b c/", "c/a c/ | c/b"),
        ("c/a c/_SUCCESS c/log", "c/a | c/log | c/_SUCCESS"),
        ("t/p/a t/p/b t/_SUCCESS", "t/p/a | t/p/b | t/_SUCCESS"),
        ("r/1/a r/1/end r/2/a r/2/end", "r/1/a r/2/a | r/1/end | r/2/end"),
        ("t/_SUCCESS t/p/a t/p/b", "t/p/a | t/p/b | t/_SUCCESS"),
        ("t/_SUCCESS t/a u/a", "t/a | t/_SUCCESS | u/a"),
        ("t/_SUCCESS t/a", "t/a | t/_SUCCESS"),
    ],
)
def test_last_file_of_every_folder_follows_its_other_files(written: str, stages: str) -> None:
    names = written.split()
    planned = plan_stages(names, lambda name: (name, names.index(name)))
    assert " | ".join(map(" ".join, planned)) == stages
