"""Tests that a malicious peer cannot make the mirror serve content other than the origin's."""

import hashlib
import json
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, cast
from urllib.parse import parse_qsl

import pytest
import trio

from gossipcache.errors import GossipcacheError, NodeUnreachable, NotPermitted
from gossipcache.gateway.huggingface import api, mirror
from gossipcache.gateway.huggingface.commits import (
    Commit,
    HubAccessDenied,
    HubNotFound,
    RepoFile,
    Repository,
    compute_git_blob_id,
)
from gossipcache.gateway.huggingface.mirror import build_file_key, build_revision_key
from gossipcache.gateway.huggingface.upstream import Page
from gossipcache.gateway.mirror.names import build_mirror_name
from gossipcache.gateway.mirror.origin import RequestBlocked
from gossipcache.gateway.mirror.sender import LAST_TIMEOUT_S, WHOLE_FILE_TIMEOUT_S
from gossipcache.gateway.server import Gateway
from gossipcache.httpd.connection import Headers
from gossipcache.httpd.exchange import Exchange, HttpRequest
from gossipcache.model.config import ALL_ROLES, GatewayConfig, Role
from gossipcache.model.ids import Address
from gossipcache.node.commands.single_flight import PROCESS_KEY, build_claim_name
from gossipcache.requests import ImportRequest, TaskQuery
from gossipcache.system.filesystem import BytesFile
from gossipcache.system.work_queue import Job
from sim.cluster.client import SimNode
from sim.cluster.machine import DATA_DIR
from sim.cluster.oracle import write_tree
from tests.node.names.test_forged_manifests import forge_manifest, store_on_attacker, write_record
from tests.security.scenario import AttackScenario, run_scenario

SCHEDULER, OTHER_SCHEDULER, ATTACKER, PEER = "n0", "n1", "n2", "n3"
ORIGIN_AGE_S = 5.0
DAY_S = 24 * 3600.0
COMMIT = "c0" * 20
CID = "lab/model"
CLIENT_TIMEOUT_S = 10.0
FILES = {"model.bin": b"true weights" * 20_000, "model.py": b"print('true code')"}
FORGED = b"print('evil code')"

on_each_gateway = pytest.mark.parametrize("gateway", [SCHEDULER, PEER])


def sha256(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def describe(path: str) -> RepoFile:
    data = FILES[path]
    if path.endswith(".bin"):
        return RepoFile(len(data), sha256(data))
    return RepoFile(len(data), "", compute_git_blob_id(data))


def build_file_name(path: str) -> TaskQuery:
    return build_mirror_name(build_file_key(describe(path)))


def build_revision_name(revision: str) -> TaskQuery:
    return build_mirror_name(build_revision_key(Repository("models", CID), revision))


class FakeOrigin:
    """A fake `Origin` with the one repository `lab/model`."""

    address = "https://hub.example"

    def __init__(self) -> None:
        self.is_up = True
        self.delay_s = 0.0
        self.head = COMMIT
        self.listings = 0
        self.is_gated = False
        self.error: GossipcacheError | None = None
        self.requests: Counter[str] = Counter()

    async def run(self, *, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()

    async def has_repository(self, repository: Repository, _token: str) -> bool:
        self._count(repository.id)
        return repository.id == "lab/model"

    async def fetch_commit(self, repository: Repository, revision: str, token: str) -> Commit:
        if not await self.has_repository(repository, token):
            raise HubNotFound("RepoNotFound", "no such repository")
        await trio.sleep(self.delay_s)
        if revision not in ("main", "dev", COMMIT):
            raise HubNotFound("RevisionNotFound", "no such revision")
        about = {"downloads": self.requests.total()}
        commit_id = self.head if revision == "main" else COMMIT
        return Commit({}, commit_id, about=about, is_restricted=self.is_gated)

    async def list_files(self, _repository: Repository, commit: Commit, token: str) -> Commit:
        if commit.is_restricted and not token:
            raise HubAccessDenied("gated")
        self.listings += 1
        return Commit({path: describe(path) for path in FILES}, commit.id)

    async def read_api(self, *_arguments: object) -> list[object]:
        return [{"branches": [{"name": "main", "targetCommit": self.head}]}]

    async def read_page(self, *_arguments: object) -> Page:
        self._count("page")
        return Page({}, "")

    async def check_access(self, *_arguments: object) -> None:
        self._count("access")

    async def select_token(self, token: str) -> str:
        return token

    def iter_public_file(
        self, repository: Repository, commit: Commit, path: str, _token: str, start: int, stop: int
    ) -> AsyncGenerator[bytes]:
        return self.iter_file(repository, commit, path, "", start, stop)

    async def iter_file(
        self,
        _repository: Repository,
        _commit: Commit,
        path: str,
        _token: str,
        start: int,
        stop: int,
    ) -> AsyncGenerator[bytes]:
        self._count(path)
        yield FILES[path][start:stop]

    def _count(self, what: str) -> None:
        if not self.is_up:
            raise NodeUnreachable("the origin is down")
        if self.error is not None:
            raise self.error
        self.requests[what] += 1


@dataclass
class Recorder:
    """A fake `Exchange` that records the response, even an aborted one."""

    client_host = "127.0.0.1"

    request: HttpRequest
    request_body: bytes
    status: int = 0
    headers: dict[str, str] = field(default_factory=dict)
    response_headers: dict[str, str] = field(default_factory=dict)
    data: bytes = b""
    response_started: bool = False
    is_ndjson: bool = False
    job: Job = field(default_factory=Job)

    async def authenticate(self, verify: Callable[[], object], **_options: object) -> object:
        return verify()

    async def is_from_own_user_or_root(self) -> bool:
        return True

    async def read_body(self, _limit_bytes: int = 0) -> bytes:
        return self.request_body

    async def start_response(
        self, status: int, headers: Headers, *, has_more: bool = False
    ) -> None:
        self.status, self.headers, self.response_started = status, dict(headers), True

    async def write(self, data: bytes) -> None:
        self.data += data

    async def respond(self, status: int, data: bytes, headers: Headers) -> None:
        await self.start_response(status, headers)
        await self.write(data)

    async def finish(self) -> None:
        pass


@dataclass
class MirrorScenario:
    """Two schedulers and two peers, one of them malicious."""

    cluster: AttackScenario
    origin: FakeOrigin

    async def request(
        self,
        node_name: str,
        target: str,
        headers: Mapping[str, str] | None = None,
        post: object = None,
        method: str = "GET",
    ) -> Recorder:
        """Send a request to a new gateway, which knows only what the cluster stores."""
        path, _, query = target.partition("?")
        request = HttpRequest(
            method if post is None else "POST",
            tuple(path.split("/")[1:]),
            tuple(parse_qsl(query)),
            {"host": "localhost", **(headers or {})},
            None,
        )
        recorder = Recorder(request, json.dumps(post).encode())

        async def serve(node: SimNode) -> None:
            gateway = Gateway(node, Address("127.0.0.1", 80), None, {})
            async with trio.open_nursery() as nursery:
                await nursery.start(gateway.run)
                try:
                    await gateway.handle_request(cast("Exchange", recorder))
                except GossipcacheError as error:
                    with suppress(trio.BrokenResourceError):
                        await gateway.send_error(cast("Exchange", recorder), error)
                nursery.cancel_scope.cancel()

        await self.cluster.world.run_on_node(node_name, serve)
        return recorder

    async def download(self, node: str, path: str, revision: str = COMMIT) -> bytes:
        response = await self.request(node, f"/lab/model/resolve/{revision}/{path}")
        assert response.status == 200, response.data
        return response.data

    async def put(
        self, node: str, data: bytes, cid: str | None = None, tag: str = "", **options: Any
    ) -> None:
        request = ImportRequest(None, cid, tag, **options)
        await self.cluster.world.run_on_node(
            node, lambda target: target.import_file(request, BytesFile(data))
        )

    async def import_model(
        self, node: str, cid: str, *revisions: str, paths: Sequence[str] = ("model.py",)
    ) -> None:
        """Import a directory in which each of `paths` has the content `FORGED`."""
        world = self.cluster.world
        write_tree(world.machines[node].disk, DATA_DIR / cid, dict.fromkeys(paths, FORGED))
        for revision in revisions:
            tag = "" if revision == "main" else revision
            request = ImportRequest(DATA_DIR / cid, cid, tag)
            await world.run_on_node(node, partial(SimNode.import_file, request=request))


ScenarioRunner = Callable[[Callable[[MirrorScenario], Awaitable[None]]], None]


@pytest.fixture
def run_mirror(monkeypatch: pytest.MonkeyPatch) -> ScenarioRunner:
    origin = FakeOrigin()
    monkeypatch.setattr(api, "UpstreamHub", lambda _address, _token_file: origin)
    monkeypatch.setattr(mirror, "REVISION_CACHE_TTL_S", ORIGIN_AGE_S)

    def run(test: Callable[[MirrorScenario], Awaitable[None]]) -> None:
        async def main(cluster: AttackScenario) -> None:
            world, config = cluster.world, GatewayConfig(hub_origin=origin.address)
            peer: frozenset[Role] = frozenset(["peer"])
            for roles in (ALL_ROLES, ALL_ROLES, peer, peer):
                machine = world.add_machine(
                    admitted=tuple(roles),
                    prefixes=["lab/", "team/", "oci/", "."],
                    roles=roles,
                    gateway=config,
                )
                await world.start(machine.name)
            cluster.honest = [SCHEDULER, OTHER_SCHEDULER]
            await world.wait_converged(4)
            await cluster.wait_for_ring(cluster.honest)
            await test(MirrorScenario(cluster, origin))

        run_scenario(main)

    return run


@pytest.mark.slow
@on_each_gateway
@pytest.mark.parametrize("path", FILES)
def test_mirror_serves_origin_when_peer_tries_to_publish_entry(
    run_mirror: ScenarioRunner, gateway: str, path: str
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        forged = bytes(len(FILES[path]))
        with pytest.raises(NotPermitted):
            await scenario.put(ATTACKER, forged, build_file_name(path).cid)
        assert await scenario.download(gateway, path) == FILES[path]

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize("gateway", [SCHEDULER, PEER, ATTACKER])
def test_mirror_ignores_revisions_of_peer(run_mirror: ScenarioRunner, gateway: str) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.import_model(ATTACKER, CID, "main", COMMIT, "v2")
        scenario.origin.is_up = False
        assert (await scenario.request(gateway, "/lab/model/resolve/main/model.py")).status == 503

        scenario.origin.is_up = True
        assert (await scenario.request(gateway, "/lab/model/resolve/v2/model.py")).status == 404
        refs = json.loads((await scenario.request(gateway, "/api/models/lab/model/refs")).data)
        assert [(ref["name"], ref["targetCommit"]) for ref in refs["branches"]] == [
            ("main", COMMIT)
        ]
        for node in (gateway, SCHEDULER):
            assert await scenario.download(node, "model.py", "main") == FILES["model.py"]

        scenario.origin.is_up = False
        await trio.sleep(ORIGIN_AGE_S + 1)
        for revision in ("main", COMMIT):
            assert await scenario.download(gateway, "model.py", revision) == FILES["model.py"]

    run_mirror(test)


@pytest.mark.slow
def test_mirror_serves_origin_when_peer_claims_names(run_mirror: ScenarioRunner) -> None:
    async def test(scenario: MirrorScenario) -> None:
        services = scenario.cluster.world.node(ATTACKER).services
        claim = ((PROCESS_KEY, str(services.membership.me.process_id)),)
        for name in (build_revision_name(COMMIT), build_file_name("model.py")):
            await scenario.put(ATTACKER, b"", build_claim_name(name).cid, metadata=claim)
        assert await scenario.download(SCHEDULER, "model.py") == FILES["model.py"]

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize(("is_up", "body"), [(True, FILES["model.py"]), (False, b"")])
def test_mirror_ends_response_when_live_claimant_never_fetches(
    run_mirror: ScenarioRunner, is_up: bool, body: bytes
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        services = scenario.cluster.world.node(OTHER_SCHEDULER).services
        claim = ((PROCESS_KEY, str(services.membership.me.process_id)),)
        name = build_claim_name(build_file_name("model.py"))
        await scenario.put(OTHER_SCHEDULER, b"", name.cid, metadata=claim)
        await scenario.request(SCHEDULER, f"/api/models/lab/model/revision/{COMMIT}")
        scenario.origin.is_up = is_up
        with trio.fail_after(WHOLE_FILE_TIMEOUT_S + LAST_TIMEOUT_S + CLIENT_TIMEOUT_S):
            assert await scenario.download(SCHEDULER, "model.py") == body

    run_mirror(test)


@pytest.mark.slow
def test_mirror_shares_only_what_trusted_member_fetches(
    run_mirror: ScenarioRunner,
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        for gateway in (ATTACKER, SCHEDULER, PEER):
            assert await scenario.download(gateway, "model.bin") == FILES["model.bin"]
        assert scenario.origin.requests == {"lab/model": 2, "model.bin": 2}

    run_mirror(test)


@pytest.mark.slow
def test_private_copy_is_served_only_by_its_peer_when_origin_is_down(
    run_mirror: ScenarioRunner,
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        world, target = scenario.cluster.world, "/lab/model/resolve/main/model.bin"
        for _ in range(2):
            assert await scenario.download(PEER, "model.bin", "main") == FILES["model.bin"]
        assert scenario.origin.requests == {"lab/model": 1, "model.bin": 1}
        scenario.origin.is_up = False
        await world.stop(PEER)
        await world.start(PEER)
        services = world.node(PEER).services
        await services.reconciler.apply_and_replay(services.catalog.list_task_ids())
        assert await scenario.download(PEER, "model.bin", "main") == FILES["model.bin"]
        for node in (SCHEDULER, ATTACKER):
            assert (await scenario.request(node, target)).status == 503

    run_mirror(test)


@pytest.mark.slow
def test_private_copy_is_evicted_when_space_is_needed(run_mirror: ScenarioRunner) -> None:
    async def test(scenario: MirrorScenario) -> None:
        size = len(FILES["model.bin"])
        await scenario.download(PEER, "model.bin")
        store = scenario.cluster.world.node(PEER).services.store
        store.quota.limit_bytes = store.catalog.used_bytes + size // 2
        await scenario.put(PEER, bytes([1]) * size, "team/notes")
        assert await scenario.download(PEER, "model.bin") == FILES["model.bin"]
        assert scenario.origin.requests["model.bin"] > 1

    run_mirror(test)


@pytest.mark.slow
def test_peer_follows_branch_when_trusted_member_has_seen_later_commit(
    run_mirror: ScenarioRunner,
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.download(PEER, "model.py", "main")
        scenario.origin.head = "c1" * 20
        await trio.sleep(ORIGIN_AGE_S + 1)
        await scenario.download(SCHEDULER, "model.py", "main")
        scenario.origin.is_up = False
        response = await scenario.request(PEER, "/api/models/lab/model")
        assert json.loads(response.data)["sha"] == scenario.origin.head

    run_mirror(test)


@pytest.mark.slow
def test_mirror_keeps_only_copy_of_build_result_when_store_is_full(
    run_mirror: ScenarioRunner,
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        world, size = scenario.cluster.world, len(FILES["model.bin"])
        await scenario.download(SCHEDULER, "model.bin")
        result = bytes(size)
        await scenario.put(PEER, result, retention="cache")
        store = world.node(PEER).services.store
        store.quota.limit_bytes = store.catalog.used_bytes + size // 2
        response = await scenario.request(PEER, f"/lab/model/resolve/{COMMIT}/model.bin")
        assert sha256(result) in [
            task.name for task in world.node(PEER).services.store_lister.list_tasks()
        ]
        assert (response.status, response.data) == (200, FILES["model.bin"])

    run_mirror(test)


@pytest.mark.slow
def test_mirror_follows_branch_when_clock_of_scheduler_is_ahead(run_mirror: ScenarioRunner) -> None:
    async def test(scenario: MirrorScenario) -> None:
        wall = scenario.cluster.world.machines[SCHEDULER].wall_clock
        wall.ahead_s = 30 * 24 * 3600.0
        await scenario.download(SCHEDULER, "model.py", "main")
        wall.ahead_s = 0.0
        scenario.origin.head = "c1" * 20
        await trio.sleep(ORIGIN_AGE_S + 2)
        response = await scenario.request(PEER, "/api/models/lab/model")
        assert json.loads(response.data)["sha"] == scenario.origin.head

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize("gateway", [SCHEDULER, OTHER_SCHEDULER, PEER])
def test_mirror_follows_branch_on_every_gateway(run_mirror: ScenarioRunner, gateway: str) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.download(SCHEDULER, "model.py", "main")
        scenario.origin.head = "c1" * 20
        await trio.sleep(ORIGIN_AGE_S + 1)
        for _ in range(2):
            response = await scenario.request(gateway, "/api/models/lab/model")
            assert json.loads(response.data)["sha"] == scenario.origin.head
        assert scenario.origin.requests["lab/model"] == 2

    run_mirror(test)


@pytest.mark.slow
def test_mirror_serves_gated_branch_in_outage_when_caller_without_access_has_seen_it_move(
    run_mirror: ScenarioRunner,
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        target, headers = "/lab/model/resolve/main/model.py", {"authorization": "Bearer hf_a"}
        scenario.origin.is_gated = True
        await scenario.request(SCHEDULER, target, headers)
        scenario.origin.head = "c1" * 20
        await trio.sleep(ORIGIN_AGE_S + 1)
        await scenario.request(SCHEDULER, "/api/models/lab/model")
        scenario.origin.is_up = False
        assert (await scenario.request(SCHEDULER, target, headers)).data == FILES["model.py"]

    run_mirror(test)


@pytest.mark.slow
def test_mirror_stores_nothing_new_when_branch_is_unchanged(run_mirror: ScenarioRunner) -> None:
    async def test(scenario: MirrorScenario) -> None:
        catalog = scenario.cluster.world.node(SCHEDULER).services.store.catalog
        await scenario.request(SCHEDULER, "/api/models/lab/model")
        before = {blob.blob_id for blob in catalog.iter_blobs() if blob.size}
        await trio.sleep(ORIGIN_AGE_S + 1)
        await scenario.request(SCHEDULER, "/api/models/lab/model")
        assert scenario.origin.requests["lab/model"] == 2
        assert scenario.origin.listings == 1
        assert {blob.blob_id for blob in catalog.iter_blobs() if blob.size} == before

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "branch_status", "commit_status"),
    [
        (RequestBlocked("403"), 200, 200),
        (HubNotFound("RepoNotFound", "404"), 404, 404),
        (HubNotFound("RevisionNotFound", "404"), 404, 200),
        (HubAccessDenied("403"), 403, 403),
    ],
)
def test_mirror_serves_cached_commit_until_origin_closes_repository(
    run_mirror: ScenarioRunner, error: GossipcacheError, branch_status: int, commit_status: int
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.download(SCHEDULER, "model.py", "main")
        await trio.sleep(ORIGIN_AGE_S + 1)
        scenario.origin.error = error
        for node in (SCHEDULER, SCHEDULER, OTHER_SCHEDULER, PEER):
            response = await scenario.request(node, "/lab/model/resolve/main/model.py")
            assert response.status == branch_status
        by_commit = f"/lab/model/resolve/{COMMIT}/model.py"
        for target in (by_commit, f"/api/models/lab/model/revision/{COMMIT}"):
            for node in (OTHER_SCHEDULER, PEER):
                assert (await scenario.request(node, target)).status == commit_status

        scenario.origin.error, scenario.origin.is_up = None, False
        response = await scenario.request(SCHEDULER, by_commit)
        assert response.status == (200 if commit_status == 200 else 503)
        response = await scenario.request(SCHEDULER, "/lab/model/resolve/main/model.py")
        assert response.status == (200 if branch_status == 200 else 503)
        scenario.origin.is_up = True
        assert await scenario.download(SCHEDULER, "model.py", "main") == FILES["model.py"]

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize("uncached", ["dev/model.py", f"{COMMIT}/model.bin"])
def test_mirror_withholds_cached_commit_from_first_refusal_until_repository_is_public(
    run_mirror: ScenarioRunner, uncached: str
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.download(SCHEDULER, "model.py", "main")
        scenario.origin.error = HubNotFound("RepoNotFound", "404")
        for path in (uncached, f"{COMMIT}/model.py"):
            assert (await scenario.request(SCHEDULER, f"/lab/model/resolve/{path}")).status == 404

        scenario.origin.error = None
        await trio.sleep(ORIGIN_AGE_S + 1)
        await scenario.download(SCHEDULER, "model.py", "main")
        scenario.origin.is_up = False
        assert await scenario.download(PEER, "model.py") == FILES["model.py"]

    run_mirror(test)


@pytest.mark.slow
def test_mirror_serves_stale_branch_promptly_when_origin_hangs(run_mirror: ScenarioRunner) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.request(SCHEDULER, "/api/models/lab/model")
        await trio.sleep(ORIGIN_AGE_S + 1)
        scenario.origin.delay_s = DAY_S
        with trio.fail_after(CLIENT_TIMEOUT_S):
            assert (await scenario.request(SCHEDULER, "/api/models/lab/model")).status == 200

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize("is_cached", [False, True])
def test_import_of_scheduler_hides_every_branch_of_origin(
    run_mirror: ScenarioRunner, is_cached: bool
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        if is_cached:
            for branch in ("main", "dev"):
                await scenario.download(SCHEDULER, "model.py", branch)
        await scenario.import_model(OTHER_SCHEDULER, CID, "main")
        scenario.origin.requests.clear()
        assert await scenario.download(PEER, "model.py", "main") == FORGED
        for target, code in (
            ("main/model.bin", "EntryNotFound"),
            ("dev/model.py", "RevisionNotFound"),
        ):
            response = await scenario.request(PEER, f"/lab/model/resolve/{target}")
            assert (response.status, response.headers["x-error-code"]) == (404, code)
        assert not scenario.origin.requests

    run_mirror(test)


@pytest.mark.slow
def test_import_of_scheduler_never_answers_for_upstream_commit_id(
    run_mirror: ScenarioRunner,
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.import_model(SCHEDULER, CID, "main", COMMIT)
        scenario.origin.is_up = False
        assert (await scenario.request(PEER, f"/lab/model/resolve/{COMMIT}/model.py")).status == 503
        scenario.origin.is_up = True
        assert await scenario.download(PEER, "model.py", COMMIT) == FILES["model.py"]

    run_mirror(test)


@pytest.mark.slow
def test_next_page_of_listing_names_the_commit(
    run_mirror: ScenarioRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "TREE_PAGE_SIZE", 1)

    async def test(scenario: MirrorScenario) -> None:
        response = await scenario.request(SCHEDULER, "/api/models/lab/model/tree/main")
        link = dict(response.headers)["link"]
        assert f"/api/models/lab/model/tree/{COMMIT}?cursor=model.bin>" in link

    run_mirror(test)


@pytest.mark.slow
def test_listing_fails_when_import_has_path_that_hub_does_not_allow(
    run_mirror: ScenarioRunner,
) -> None:
    """A listing repeats the path of every parent directory, so a deep one could exhaust memory."""

    async def test(scenario: MirrorScenario) -> None:
        await scenario.import_model(ATTACKER, "team/deep", "main", paths=["a/" * 40 + "a"])
        assert (await scenario.request(PEER, "/api/models/team/deep/tree/main")).status == 409
        paths = (".git/config", "model.py")
        await scenario.import_model(ATTACKER, "team/own", "main", paths=paths)
        response = await scenario.request(PEER, "/api/models/team/own/tree/main?recursive=true")
        assert [entry["path"] for entry in json.loads(response.data)] == ["model.py"]

    run_mirror(test)


@pytest.mark.slow
def test_import_of_peer_is_served_when_origin_lacks_repository(run_mirror: ScenarioRunner) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.import_model(ATTACKER, "team/own", "main")
        for scenario.origin.is_up in (True, False):
            for gateway in (SCHEDULER, PEER):
                response = await scenario.request(gateway, "/team/own/resolve/main/model.py")
                assert response.data == FORGED
            await trio.sleep(ORIGIN_AGE_S + 1)

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize("size", [0, len(FILES["model.bin"])])
def test_upload_is_not_skipped_when_peer_publishes_false_manifest(
    run_mirror: ScenarioRunner, size: int
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        attacker, cid = scenario.cluster.world.machines[ATTACKER], sha256(FILES["model.bin"])
        lie = forge_manifest(attacker, bytes(size), cid=cid, digest=cid)
        await write_record(scenario.cluster, attacker, lie)
        await store_on_attacker(scenario.cluster, attacker, lie, bytes(size))
        mount = await scenario.request(PEER, f"/v2/app/blobs/uploads?mount={cid}", post={})
        assert mount.status == 202
        assert (await scenario.request(PEER, f"/v2/app/blobs/{cid}", method="HEAD")).status == 404

    run_mirror(test)


@pytest.mark.slow
@pytest.mark.parametrize(("publisher", "status"), [(ATTACKER, 404), (SCHEDULER, 200)])
def test_registry_mirror_resolves_only_tags_of_schedulers(
    run_mirror: ScenarioRunner, publisher: str, status: int
) -> None:
    async def test(scenario: MirrorScenario) -> None:
        await scenario.put(publisher, b"{}", "oci/docker.io/app", "v1")
        assert (await scenario.request(PEER, "/v2/app/manifests/v1?ns=docker.io")).status == status
        assert (await scenario.request(PEER, "/v2/docker.io/app/manifests/v1")).status == 200

    run_mirror(test)
