"""Tests for `once` and `get_or_create` on real nodes, including the examples of their guide."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import anyio
import pytest

from gossipcache import AsyncCache, Cache
from gossipcache.errors import NodeUnreachable
from gossipcache.model.results import Progress
from tests.e2e.cluster import LIMIT_S, Node, create_cluster, random_file, wait_until
from tests.fakes.origin import COMMIT, FakeHub
from tests.forkserver import ForkedProcess

GUIDE = (Path(__file__).parents[2] / "docs/how-to/create-once.md").read_text()


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Node]]:
    with create_cluster(tmp_path_factory.mktemp("once")) as cluster:
        yield cluster.start(3)


def build_once(name: str, output: Path, script: str) -> list[str]:
    return ["once", "--json", "-i", name, "-O", str(output), "--", "sh", "-c", script]


@pytest.mark.slow
def test_once_runs_command_once_when_all_nodes_call(nodes: list[Node], tmp_path: Path) -> None:
    script = f'echo run | tee -a {tmp_path}/runs; echo data > "$GOSSIPCACHE_OUTPUT"'

    def call(number: int) -> bool:
        done = nodes[number % 3].run(*build_once("shared", tmp_path / str(number), script))
        assert (tmp_path / str(number)).read_text() == "data\n", done.stderr
        return bool(json.loads(done.stdout)["created"])

    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(call, range(6))) == 1
    assert (tmp_path / "runs").read_text() == "run\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "command", [("dd", "if=/dev/null", "of={}"), ("sh", "-c", 'test {} = "{"} && : > "$0"', "{}")]
)
def test_once_replaces_placeholder_outside_scripts(
    nodes: list[Node], tmp_path: Path, command: tuple[str, ...]
) -> None:
    done = nodes[0].run("once", "-i", command[0], "-O", str(tmp_path / "out"), "--", *command)
    assert (done.returncode, (tmp_path / "out").exists()) == (0, True)


@pytest.mark.slow
@pytest.mark.parametrize("script", ['echo half > "$GOSSIPCACHE_OUTPUT"; exit 3', "true"])
def test_once_publishes_nothing_when_command_fails(
    nodes: list[Node], tmp_path: Path, script: str
) -> None:
    assert nodes[0].run(*build_once("failed", tmp_path / "out", script)).returncode == 1
    assert nodes[1].run("stat", "failed").returncode == 3
    assert not (tmp_path / "out").exists()


@pytest.mark.slow
def test_once_restores_times_on_other_node_when_asked(nodes: list[Node], tmp_path: Path) -> None:
    script = 'mkdir "$GOSSIPCACHE_OUTPUT" && touch -d @1000 "$GOSSIPCACHE_OUTPUT/module.py"'
    command, *arguments = build_once("dated", tmp_path / "first", script)
    assert nodes[0].run(command, "--times", *arguments).returncode == 0
    assert nodes[1].run(*build_once("dated", tmp_path / "second", "false")).returncode == 0
    assert (tmp_path / "second/module.py").stat().st_mtime == 1000


@pytest.mark.slow
def test_once_runs_nothing_when_output_exists(nodes: list[Node], tmp_path: Path) -> None:
    (tmp_path / "out").touch()
    done = nodes[0].run(*build_once("unused", tmp_path / "out", f"touch {tmp_path}/ran"))
    assert (done.returncode, (tmp_path / "ran").exists()) == (8, False)


@pytest.mark.slow
def test_get_or_create_takes_over_when_creator_is_killed(nodes: list[Node], tmp_path: Path) -> None:
    script = f"touch {tmp_path}/started; while kill -0 $PPID; do sleep 0.05; done"
    command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(nodes[0].home.path)]
    creator = ForkedProcess(
        [*command, *build_once("taken-over", tmp_path / "out", script)],
        env=os.environ | {"TMPDIR": str(tmp_path)},
        stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
    )  # fmt: skip
    waited_for = []

    def kill_creator(progress: Progress) -> None:
        waited_for.append(progress.waits_for)
        creator.kill()

    try:
        wait_until((tmp_path / "started").exists, "the command has started")
        with Cache(nodes[1].home.path) as cache:
            path = cache.get_or_create(
                "taken-over", lambda path: path.write_text("second"), progress=kill_creator
            )
    finally:
        creator.kill()
        creator.wait()
    assert path.read_text() == "second"
    assert waited_for[0].startswith(nodes[0].name)


@pytest.mark.soak
def test_once_does_not_restart_stream_when_holder_dies(tmp_path: Path) -> None:
    source, output = random_file(tmp_path / "source", 16 * 2**20), tmp_path / "out"
    # By default, the stream would wait five minutes for the holder to return.
    settings = {"GOSSIPCACHE_TRANSFER_OUTAGE_TIMEOUT_S": str(LIMIT_S)}
    with create_cluster(tmp_path, settings) as cluster, output.open("wb") as stdout:
        holder, reader, _ = cluster.start(3)
        holder.import_file(source, "streamed", copies=1)
        holder.limit(upload_rate="2MiB")
        command = [sys.executable, "-P", "-m", "gossipcache", "--home", str(reader.home.path)]
        script = f'cp {source} "$GOSSIPCACHE_OUTPUT"'
        caller = ForkedProcess(
            [*command, "once", "-i", "streamed", "-O", "-", "--", "sh", "-c", script],
            env=os.environ, stdin=subprocess.DEVNULL, stdout=stdout, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            wait_until(lambda: output.stat().st_size > 0, "the stream has started")
            holder.kill()
            caller.wait(2 * LIMIT_S)
        finally:
            caller.kill()
            caller.wait()
    assert caller.returncode == NodeUnreachable.exit_code
    assert source.read_bytes().startswith(output.read_bytes())


@pytest.mark.slow
def test_once_gives_private_result_when_holder_is_offline(tmp_path: Path) -> None:
    file, directory = tmp_path / "file", tmp_path / "directory"
    write_file = 'printf rebuilt > "$GOSSIPCACHE_OUTPUT"'
    write_tree = 'mkdir -p "$GOSSIPCACHE_OUTPUT/sub"; printf new > "$GOSSIPCACHE_OUTPUT/sub/new"'
    (directory / "sub").mkdir(parents=True)
    (directory / "sub/old").touch()
    with create_cluster(tmp_path / "nodes") as cluster:
        caller, holder = cluster.start(2)
        with Cache(holder.home.path) as cache:
            cache.import_bytes(b"released", "artifact")
        assert holder.run("node", "stop").returncode == 0
        holder.kill()  # Reaps the process.

        result = json.loads(caller.run(*build_once("artifact", file, write_file)).stdout)
        assert (result["created"], result["private"], len(result["warnings"])) == (False, True, 1)
        assert file.read_text() == "rebuilt"
        once = ["once", "-i", "artifact", "--overwrite", "-O"]
        assert caller.run(*once, "-", "--", "sh", "-c", write_file).stdout == "rebuilt"
        assert caller.run(*once, str(directory), "--", "sh", "-c", write_tree).returncode == 0
        assert sorted(path.name for path in directory.rglob("*")) == ["new", "old", "sub"]
        with Cache(caller.home.path) as cache:
            checkout = cache.get_or_create("artifact", lambda path: path.write_text("mine"))
            assert checkout.read_text() == "mine"
            holder.spawn(caller.address)
            holder.await_ready()
            caller.expect_members(2)
            assert cache.get("artifact").read_text() == "released"


@pytest.mark.slow
def test_get_or_create_keeps_lost_content_when_it_is_imported_again(nodes: list[Node]) -> None:
    def create(path: Path) -> None:
        cache.import_bytes(b"first", "restored")
        path.write_bytes(b"second")

    with Cache(nodes[0].home.path) as cache:
        cache.import_bytes(b"first", "restored")
        assert nodes[0].run("delete", "restored", "--local", "--force", "--yes").returncode == 0
        assert cache.get_or_create("restored", create).read_bytes() == b"first"


@pytest.mark.slow
def test_get_or_create_returns_imported_version_when_name_appears_meanwhile(
    nodes: list[Node],
) -> None:
    def create(path: Path) -> None:
        cache.import_bytes(b"first", "raced")
        path.write_bytes(b"second")

    with Cache(nodes[0].home.path) as cache:
        assert cache.get_or_create("raced", create).read_bytes() == b"first"


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_async_get_or_create_releases_claim_when_create_fails_or_is_cancelled(
    nodes: list[Node], backend: str
) -> None:
    async def main() -> None:
        async def fail(_path: Path) -> None:
            raise KeyError

        async def cancel(_path: Path) -> None:
            scope.cancel()
            await anyio.sleep_forever()

        async def create(path: Path) -> None:
            await anyio.Path(path).write_text(backend)

        async with AsyncCache(nodes[0].home.path) as cache:
            with pytest.raises(KeyError):
                await cache.get_or_create(backend, fail)
            with anyio.CancelScope() as scope:
                await cache.get_or_create(backend, cancel)
            path = await cache.get_or_create(backend, create, timeout_s=LIMIT_S)
        assert await anyio.Path(path).read_text() == backend

    anyio.run(main, backend=backend)


def run_example(node: Node, directory: Path, *command: str, **variables: str) -> str:
    search_path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    variables |= {"GOSSIPCACHE_HOME": str(node.home.path), "PATH": search_path}
    directory.mkdir(exist_ok=True)
    done = subprocess.run(
        command, cwd=directory, env=os.environ | variables, capture_output=True, text=True,
        timeout=LIMIT_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_guide_downloads_from_bucket_once(nodes: list[Node], tmp_path: Path) -> None:
    script = re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL)[0]
    with FakeHub({"train.tar": b"data"}) as origin:
        url = f"{origin.address}/me/model/resolve/{COMMIT}/train.tar"
        for node in nodes[:2]:
            run_example(node, tmp_path / node.name, "sh", "-c", script, URL=url)
            assert (tmp_path / node.name / "train.tar").read_bytes() == b"data"
        assert origin.downloads.total() == 1


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_guide_compiles_kernel_once(nodes: list[Node], tmp_path: Path) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
    printed = [run_example(node, tmp_path, sys.executable, "-c", program) for node in nodes[:2]]
    assert printed == ["compiling\n49\n", "49\n"]
