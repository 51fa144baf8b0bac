"""Run the tests of directories on spread ones too; see the fixture `directory_kind`."""

from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from gossipcache.client.commands.import_ import command
from gossipcache.client.commands.import_.tree import import_tree
from gossipcache.client.transport.api import ControlClient
from gossipcache.model.ids import is_digest_cid
from gossipcache.model.results import ImportResult
from gossipcache.requests import ImportRequest

KINDS = ("plain", pytest.param("spread", marks=pytest.mark.slow))


def spread_directories() -> AbstractContextManager[object]:
    """Add `spread` to this process's imports of directories, unless their options forbid it."""

    def import_spread(client: ControlClient, request: ImportRequest, *more: Any) -> ImportResult:
        has_name = request.cid is not None and not is_digest_cid(request.cid)
        if has_name and not (request.link or request.no_wait or request.cid.endswith("/")):
            request = replace(request, spread=True)
        return import_tree(client, request, *more)

    return mock.patch.object(command, "import_tree", import_spread)
