"""Tests of what a program that has used `send` still prints."""

import subprocess
import sys

import pytest

PROGRAM = """
import logging
import gossipcache.sending.temporary_node
from gossipcache.client.transport.warnings import warning_handler

warning_handler.get()("from the library")
logging.getLogger("gossipcache.node.node").warning("from the temporary node")
"""


@pytest.mark.slow
def test_temporary_node_hides_only_its_own_warnings() -> None:
    result = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, check=True)
    assert result.stderr == b"from the library\n"
