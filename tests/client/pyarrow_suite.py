"""pyarrow's tests for any file system, on the folder whose URL is in `$SUITE_URL`.

`test_fsspec_clients.py` runs this module in a process of its own, because it imports pyarrow.
"""

import inspect
import os
import pickle

import fsspec
import pytest
from pyarrow.fs import FSSpecHandler, PyFileSystem
from pyarrow.tests import test_fs

pickle_with_and_without_subtree_filesystem = test_fs.pickle_with_and_without_subtree_filesystem
for name, function in inspect.getmembers(test_fs, inspect.isfunction):
    if name.startswith("test_") and "fs" in inspect.signature(function).parameters:
        globals()[name] = function


@pytest.fixture
def fs():
    files, root = fsspec.url_to_fs(os.environ["SUITE_URL"])
    wrapped = PyFileSystem(FSSpecHandler(files))
    wrapped.create_dir(root)
    yield wrapped
    if files.exists(root):  # s3fs has no empty folders.
        wrapped.delete_dir(root)


@pytest.fixture
def pathfn():
    _, root = fsspec.url_to_fs(os.environ["SUITE_URL"])
    return lambda path: f"{root}/{path}"


@pytest.fixture
def pickle_module():
    return pickle


@pytest.fixture
def allow_move_dir():
    return True


@pytest.fixture
def allow_append_to_file():
    return True
