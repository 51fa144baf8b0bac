"""Names that move do not fill the store, and what they need stays."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import cast

import pytest
import trio

from gossipcache.dht.records.mutations import TaskRecord
from gossipcache.gateway.objects.gc import Room
from gossipcache.model.ids import TaskId
from gossipcache.node.node import Node
from gossipcache.protocol.manifest import Manifest, SignedManifest
from gossipcache.requests import FetchRequest, TaskQuery
from gossipcache.testing import cluster
from tests.fakes.manifests import PUBLISHER, TASK, make_signed_manifest
from tests.gateway.conftest import GatewayClient
from tests.gateway.test_oci import digest_of, make_manifest, push_blob

MIB = 2**20
QUOTA_BYTES = 16 * MIB
SINGLE_COPY_SETTINGS = {
    "gateway.listen": "127.0.0.1:0",
    "gateway.copies": 1,
    "store.quota_bytes": QUOTA_BYTES,
}


@pytest.fixture(scope="module")
def small() -> Iterator[GatewayClient]:
    """A node with little room."""
    settings = {"gateway.listen": "127.0.0.1:0", "store.quota_bytes": QUOTA_BYTES}
    with cluster(nodes=1, settings=settings) as (node,):
        yield GatewayClient(node)


def test_a_name_that_moves_often_never_fills_the_store(small: GatewayClient) -> None:
    kept = os.urandom(2 * MIB)
    assert small("PUT", "/cache/kept", kept).status == 201
    small.node.import_bytes(kept[:MIB], "sha256:" + digest_of(kept[:MIB])[7:])
    for way in ("length", "chunks"):
        for _ in range(6):
            data = os.urandom(4 * MIB)
            body = data if way == "length" else iter([data])
            assert small("PUT", "/cache/moves", body).status == 201
    assert small("GET", "/cache/moves").body == data
    assert small("GET", "/cache/kept").body == kept
    assert small.node.read(digest_of(kept[:MIB])) == kept[:MIB], "imported by hand"


def test_a_full_node_makes_room_for_what_it_fetches() -> None:
    with cluster(nodes=2, settings=SINGLE_COPY_SETTINGS) as nodes:
        one, two = map(GatewayClient, nodes)
        data = os.urandom(5 * MIB)
        assert one("PUT", "/cache/file", data).status == 201
        for _ in range(3):
            assert two("PUT", "/cache/moves", os.urandom(5 * MIB)).status == 201
        assert two("GET", "/cache/file").body == data


def test_content_with_two_names_stays_until_both_have_gone(small: GatewayClient) -> None:
    data = os.urandom(4 * MIB)
    for name in ("one", "two"):
        assert small("PUT", f"/cache/{name}", data).status == 201
    assert small("DELETE", "/cache/one").status == 204
    for _ in range(6):
        assert small("PUT", "/cache/moves", os.urandom(3 * MIB)).status == 201
    assert small("GET", "/cache/two").body == data
    assert small("DELETE", "/cache/two").status == 204
    for _ in range(6):
        assert small("PUT", "/cache/moves", os.urandom(3 * MIB)).status == 201
    assert small("HEAD", f"/cache/cas/{digest_of(data)[7:]}").status == 404


def test_an_image_keeps_its_layers_until_its_tag_moves(small: GatewayClient) -> None:
    layers = []
    for _ in range(6):
        layers.append(push_blob(small, os.urandom(4 * MIB)))
        manifest = make_manifest(push_blob(small, b"config"), layers[-1])
        assert small("PUT", "/v2/app/manifests/latest", manifest).status == 201
        assert small("HEAD", f"/v2/app/blobs/{layers[-1]}").status == 200
    assert small("HEAD", f"/v2/app/blobs/{layers[0]}").status == 404
    assert small("DELETE", f"/v2/app/blobs/{layers[-1]}").status == 405, "the image needs it"
    digest = digest_of(manifest)
    index = json.dumps({"schemaVersion": 2, "manifests": [{"digest": digest, "size": 1}]}).encode()
    assert small("PUT", "/v2/app/manifests/all", index).status == 201
    assert small("DELETE", "/v2/app/manifests/latest").status == 202
    assert small("DELETE", f"/v2/app/manifests/{digest}").status == 405, "the index needs it"
    assert small("DELETE", "/v2/app/manifests/all").status == 202
    assert small("DELETE", f"/v2/app/manifests/{digest}").status == 202
    assert small("GET", f"/v2/app/manifests/{digest}").status == 404
    assert small("DELETE", f"/v2/app/blobs/{layers[-1]}").status == 202
    assert small("DELETE", f"/v2/app/blobs/{layers[-1]}").status == 404


def test_results_of_builds_go_when_room_is_needed_and_the_latest_used_stay(
    small: GatewayClient,
) -> None:
    wheel, used = os.urandom(MIB), os.urandom(MIB)
    assert small("PUT", "/cache/wheels/a.whl", wheel).status == 201
    assert small("PUT", "/cache/ccache/ab/used", used).status == 201
    assert small("PUT", "/cache/ccache/ab/unused", os.urandom(MIB)).status == 201
    for number in range(10):
        data = os.urandom(2 * MIB)
        assert small("PUT", f"/cache/cas/{digest_of(data)[7:]}", data).status == 201
        assert small("PUT", f"/cache/ac/{number}", os.urandom(MIB)).status == 201
        assert small("GET", "/cache/ccache/ab/used").body == used
    assert small("GET", f"/cache/cas/{digest_of(data)[7:]}").body == data
    assert small("GET", "/cache/ccache/ab/unused").status == 404
    assert b"unused" not in small("GET", "/cache/ccache/ab/").body
    assert small("GET", "/cache/wheels/a.whl").body == wheel


async def test_what_a_silent_node_may_need_stays_and_holds_up_no_upload(
    autojump_clock: object,
) -> None:
    """A peer could name content that it never gives."""

    class Silent:
        @asynccontextmanager
        async def open_reader(self, _task: TaskQuery) -> AsyncIterator[None]:
            await trio.sleep(3600)
            yield

    room = Room(cast("Node", Silent()))
    name = TaskRecord(make_signed_manifest("cache/name"), None, 1, ())
    with trio.fail_after(10):
        assert await room._names(name, f"sha256:{'0' * 64}")


async def test_the_names_of_many_contents_are_read_together() -> None:
    """One by one, an upload into a store with 100,000 small objects would wait for minutes."""
    names = [make_signed_manifest(f"cache/{number}") for number in range(3)]
    contents = [
        TaskRecord(make_signed_manifest(f"sha256:{number}", needed_by=(name.task_id,)), None, 1, ())
        for number, name in enumerate(names)
    ]
    texts = [b"sha256:0", b"sha256:other", b"sha256:2"]
    reads = []

    class Together:
        def __init__(self) -> None:
            self.services = self.records = self

        async def read_many(self, ids: list[TaskId]) -> dict[TaskId, TaskRecord]:
            return {one.task_id: TaskRecord(one, None, 1, ()) for one in names}

        async def export_inline(
            self, asked: list[tuple[int, FetchRequest]]
        ) -> dict[int, tuple[bytes, None]]:
            reads.append(len(asked))
            return {number: (texts[number], None) for number, _ in asked}

    room = Room(cast("Node", Together()))
    assert await room._named(contents, by_builds=True) == [contents[0], contents[2]]
    assert reads == [3]


class Records:
    """A node whose schedulers answer with these records, at this time."""

    def __init__(self, records: Mapping[TaskId, TaskRecord | None], at: float) -> None:
        self.services = self.records = self.clock = self
        self.identity = PUBLISHER
        self.renewed: list[Manifest] = []
        self._records = records
        self._at = at

    def now(self) -> float:
        return self._at

    confirmed_time = now

    def publish_lock(self, _task_id: TaskId) -> trio.Lock:
        return trio.Lock()

    async def read_many(self, ids: list[TaskId]) -> dict[TaskId, TaskRecord | None]:
        return {task_id: self._records[task_id] for task_id in ids if task_id in self._records}

    async def renew(self, renewed: SignedManifest, _timeout_s: float) -> None:
        self.renewed.append(renewed.manifest)


@pytest.mark.parametrize(
    ("age_s", "needed_by", "is_renewed"),
    [(60, (), False), (7200, (), True), (60, (TASK,), True), (7200, None, False)],
)
async def test_old_content_that_a_client_puts_again_is_safe_until_it_has_a_name(
    age_s: int, needed_by: tuple[TaskId, ...] | None, is_renewed: bool
) -> None:
    """A large object can come in parts that an earlier upload has left."""
    part = make_signed_manifest(f"sha256:{'0' * 64}", needed_by=needed_by)
    node = Records({part.task_id: TaskRecord(part, None, 1000, ())}, at=1 + age_s)
    await Room(cast("Node", node)).expect_name(part.manifest.cid)
    assert node.renewed == [part.manifest] * is_renewed


async def test_content_stays_while_nobody_knows_whether_its_name_is_there() -> None:
    name = make_signed_manifest("cache/name").task_id
    content = TaskRecord(make_signed_manifest(f"sha256:{'0' * 64}", needed_by=(name,)), None, 1, ())
    for records, is_needed in (({}, True), ({name: None}, False)):
        room = Room(cast("Node", Records(records, at=1e9)))
        assert await room.is_needed(content) == is_needed


def test_get_keeps_only_copy_of_build_result_when_store_is_full() -> None:
    with cluster(nodes=2, settings=SINGLE_COPY_SETTINGS) as nodes:
        one, two = map(GatewayClient, nodes)
        result = os.urandom(10 * MIB)
        assert two("PUT", "/cache/ac/result", result).status == 201
        assert one("PUT", "/cache/file", os.urandom(10 * MIB)).status == 201
        assert two("GET", "/cache/file").status == 507
        assert two("GET", "/cache/ac/result").body == result
