"""Tests for `PathResolver` with a fake store, whose names change between two calls."""

from unittest.mock import AsyncMock, Mock

import pytest

from gossipcache.errors import Conflict, PreconditionFailed
from gossipcache.gateway.paths import PathInfo, PathResolver
from tests.fakes.manifests import manifest_for


@pytest.mark.parametrize("outcome", [Conflict("another digest"), False], ids=["replaced", "gone"])
async def test_conditional_delete_fails_when_name_changes_after_the_check(outcome: object) -> None:
    signed = manifest_for(b"checked")
    objects = Mock(find=AsyncMock(return_value=signed), delete=AsyncMock(side_effect=[outcome]))
    headers = {"if-match": PathInfo.from_manifest(signed).etag}

    with pytest.raises(PreconditionFailed):
        await PathResolver(Mock(objects=objects)).delete(signed.manifest.cid, headers)

    [query] = objects.delete.call_args.args
    assert query.digest == signed.manifest.digest
