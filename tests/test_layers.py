"""Imports go one way, down the written layer order, and only the named edges cross features."""

from __future__ import annotations

import ast
import subprocess
import sys
import tomllib
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "gossipcache"

# Lowest first. A module may import modules of lower layers, and of its own layer within the
# same feature (the same top-level folder or file).
LAYERS: list[set[str]] = [
    {"errors"},
    {
        "ids",
        "units",
        "budget",
        "filesystem",
        "forks",
    },
    {"config", "disk", "pacing"},
    {"signed"},
    {"metrics", "env", "requests", "results", "settings"},
    {"journal", "swarm", "supervision"},
    {"net.messages"},
    {"pieces"},
    {"net.interface"},
    {"dht", "schedule", "transfer", "net"},
    {"client"},
    {"node"},
    {"gateway"},
    {"daemon"},
    {"handover"},
    {"testing"},
    {"cli"},
    {"__main__"},
]
FEATURE_EDGES = {("schedule", "dht.ring")}
FEATURES = {"dht", "schedule", "transfer", "net"}
FOR_ALL_FEATURES = ("net.interface", "net.messages")
# All other modules of the features are cores, plain values or synchronous work.
SHELLS = {
    "dht.membership.contacts", "dht.membership.decisions", "dht.membership.last_members",
    "dht.membership.newcomers",
    "dht.membership.service",
    "dht.membership.syncing",
    "dht.records.log", "dht.records.server", "dht.records.service",
    "schedule.scheduling", "schedule.service",
    "transfer.download.client", "transfer.download.connection", "transfer.download.downloads",
    "transfer.download.writer",
    "transfer.limits", "transfer.upload.channel",
    "transfer.upload.server",
    "net.bulk", "net.connection", "net.control", "net.pool",
    "net.sealed", "net.sockets", "net.tls",
}  # fmt: skip
WAITING_CORES = {"dht.records.agreement", "dht.records.proposer"}
"""They wait only for what they are given, so that a model can run them without Trio."""
REAL_WORLD = {
    "asyncio", "concurrent", "datetime", "fcntl", "http", "mmap", "multiprocessing", "os",
    "platform", "platformdirs", "random", "secrets", "select", "shutil", "signal", "socket",
    "stat", "subprocess", "sys", "tempfile", "threading", "time", "urllib", "uuid",
    "gossipcache.disk", "gossipcache.client.home", "pathlib.Path", "random.Random", "trio.Path",
    "trio.from_thread",
    "trio.open_file", "trio.open_tcp_listeners", "trio.open_tcp_stream", "trio.run_process",
    "trio.socket", "trio.to_thread", "nacl.utils",
}  # fmt: skip
REAL_WORLD_MODULES = {
    "net.sockets", "disk", "forks", "client", "daemon", "gateway.http", "handover", "cli",
    "testing", "__main__",
}  # fmt: skip
ALLOWED: dict[str, set[str]] = {
    # OpenSSL reads a key from a file only.
    "net.tls": {"os", "gossipcache.disk"},
    # The dates of a certificate are constants.
    "signed.trust": {"datetime"},
    # A time that is given is written in the machine's time zone.
    "units": {"datetime"},
    # The time of a commit is written as clients expect it.
    "gateway.hub": {"datetime"},
    # Its server is on the internet, and may redirect to names that have to be looked up.
    "gateway.origin": {"socket", "trio.socket"},
    # Threads move records through a socket while the event loop goes on.
    "net.sealed": {"os", "select", "time"},
    # Locks between workers.
    "transfer.store.catalogue": {"threading"},
    "transfer.store.content": {"threading"},
    "transfer.store.store": {"threading"},
    "transfer.download.writer": {"threading"},
}


@cache
def modules() -> dict[str, Path]:
    """Every module of the package by its dotted name below `gossipcache`."""
    found = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        parts = path.relative_to(PACKAGE).with_suffix("").parts
        name = ".".join(parts).removesuffix(".__init__")
        found[name if name != "__init__" else ""] = path
    return found


@cache
def parsed(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


@cache
def imports(path: Path) -> set[str]:
    """Every module that `path` imports, also inside functions."""
    found: set[str] = set()
    for node in ast.walk(parsed(path)):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            assert node.module is not None
            found.add(node.module)
            found.update(f"{node.module}.{alias.name}" for alias in node.names)
    return found


@cache
def own_imports(path: Path) -> set[str]:
    known = modules()
    names = {name.removeprefix("gossipcache.") for name in imports(path) if "gossipcache." in name}
    return {name for name in names if name in known}


def layer_of(module: str) -> int:
    for level, names in enumerate(LAYERS):
        if module in names:
            return level
    if "." in module:
        return layer_of(module.rpartition(".")[0])
    pytest.fail(f"gossipcache.{module} has no place in the layer order; give it one")


@pytest.mark.parametrize("module", [name for name in modules() if name])
def test_imports_go_down(module: str) -> None:
    feature = module.partition(".")[0]
    for imported in sorted(own_imports(modules()[module])):
        other = imported.partition(".")[0]
        if other == feature:
            continue
        if {feature, other} <= FEATURES and not imported.startswith(FOR_ALL_FEATURES):
            assert (feature, imported) in FEATURE_EDGES, f"{module} imports {imported}"
            continue
        assert layer_of(imported) < layer_of(module), f"{module} imports {imported}, not below it"


def test_no_import_cycles() -> None:
    graph = {name: own_imports(path) for name, path in modules().items() if name}
    done: set[str] = set()

    def visit(name: str, trail: tuple[str, ...]) -> None:
        assert name not in trail, f"import cycle: {' > '.join((*trail, name))}"
        if name not in done:
            for imported in sorted(graph[name]):
                visit(imported, (*trail, name))
            done.add(name)

    for name in graph:
        visit(name, ())


def is_at_a_seam(module: str) -> bool:
    """Whether a module is there to use the real world."""
    return not REAL_WORLD_MODULES.isdisjoint((module, module.partition(".")[0]))


def reached(path: Path) -> set[str]:
    """What `path` imports or names by its dotted name; of `random` only the use of its global
    generator counts, not the type of a generator that is handed in."""
    tree = parsed(path)
    dotted = {ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    named = imports(path) | dotted
    if not any(name.startswith("random.") and name != "random.Random" for name in named):
        named.discard("random")
    calls = {ast.unparse(node.func) for node in ast.walk(tree) if isinstance(node, ast.Call)}
    named.discard("random.Random")
    return named | (calls & {"open", "input", "print", "random.Random"})


@pytest.mark.parametrize("module", [name for name in modules() if name])
def test_only_the_seams_touch_the_real_world(module: str) -> None:
    if is_at_a_seam(module):
        return
    found = reached(modules()[module]) & (REAL_WORLD | {"open", "input", "print"})
    allowed = ALLOWED.get(module, set())
    assert found <= allowed, f"{module} reaches {found - allowed}; it must come through Env"
    assert found == allowed, f"{module} no longer needs {allowed - found}"


@pytest.mark.parametrize("module", sorted(modules()))
def test_only_shells_run(module: str) -> None:
    """Cores neither import trio nor wait, and know nothing of the shells that drive them."""
    if module.partition(".")[0] not in FEATURES | {"signed", "journal"}:
        return
    path = modules()[module]
    uses_trio = "trio" in imports(path)
    if module in SHELLS:
        assert uses_trio, f"{module} is no shell any more; take it off the list"
        return
    assert not uses_trio, f"{module} is no shell and must not import trio"
    assert not own_imports(path) & SHELLS, f"{module} is no shell and must not import one"
    if module != "net.interface" and module not in WAITING_CORES:
        waits = (ast.AsyncFunctionDef, ast.Await, ast.AsyncWith, ast.AsyncFor)
        assert not any(isinstance(node, waits) for node in ast.walk(parsed(path)))


def test_membership_and_records_meet_at_the_ring_only() -> None:
    for module, path in modules().items():
        for one, other in (("membership", "records"), ("records", "membership")):
            if module.startswith(f"dht.{one}"):
                across = {name for name in own_imports(path) if name.startswith(f"dht.{other}")}
                assert not across, f"{module} imports {across}"


def test_a_command_starts_and_exports_without_the_node() -> None:
    heavy = {"trio", "msgspec", "nacl", "cbor2", "blake3", "cryptography", "rich", "hashlib"}
    code = "import sys, gossipcache.cli, gossipcache.disk, gossipcache.transfer.files.placing;"
    code += "print(*{name.partition('.')[0] for name in sys.modules})"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert not heavy & set(ended.stdout.split())


def test_package_imports_nothing_that_wheel_leaves_out() -> None:
    for module, path in modules().items():
        foreign = {name.split(".")[0] for name in imports(path)} & {"sim", "bench", "tests"}
        assert not foreign, module


def test_wheel_contains_only_package() -> None:
    project = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text())
    assert project["tool"]["hatch"]["build"]["targets"]["wheel"] == {"packages": ["gossipcache"]}


ORDERED_BY = {
    "chain", "deque", "dict", "enumerate", "extend", "filter", "fromkeys", "iter", "join", "list",
    "map", "tuple", "zip",
}  # fmt: skip
"""Calls whose result depends on the order of what they are given."""
IGNORES_ORDER = {"all", "any", "frozenset", "set", "sorted", "sum", "update"}


class SetIterations(ast.NodeVisitor):
    """Finds where a module goes through a set in the set's own order. Python orders a set of
    bytes or strings by their hashes, which differ from process to process.

    Only sets that the module itself declares are known: variables and parameters of a function,
    and attributes of `self`."""

    def __init__(self, tree: ast.AST) -> None:
        self.lines: list[int] = []
        self._sets: set[str] = set()
        for node in ast.walk(tree):
            self._declare(node, lambda name: name.startswith("self."))
        self.visit(tree)

    def _declare(self, node: ast.AST, is_wanted: Callable[[str], bool]) -> None:
        if isinstance(node, ast.arg):
            name, is_set = node.arg, _names_a_set(node.annotation)
        elif isinstance(node, ast.AnnAssign):
            name, is_set = ast.unparse(node.target), _names_a_set(node.annotation)
        elif isinstance(node, ast.Assign):
            name, is_set = ast.unparse(node.targets[0]), self._is_set(node.value)
        else:
            return
        if is_set and is_wanted(name):
            self._sets.add(name)

    def _is_set(self, node: ast.AST) -> bool:
        if isinstance(node, ast.BinOp):
            return self._is_set(node.left) or self._is_set(node.right)
        if isinstance(node, ast.Call):
            return ast.unparse(node.func) in ("set", "frozenset")
        if isinstance(node, ast.Name | ast.Attribute):
            return ast.unparse(node) in self._sets
        return isinstance(node, ast.Set | ast.SetComp)

    def _check(self, node: ast.AST) -> None:
        if self._is_set(node):
            self.lines.append(getattr(node, "lineno", 0))

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        outside = set(self._sets)
        for inner in ast.walk(node):
            self._declare(inner, lambda _name: True)
        self.generic_visit(node)
        self._sets = outside

    visit_AsyncFunctionDef = visit_FunctionDef  # noqa: N815

    def visit_For(self, node: ast.For | ast.AsyncFor) -> None:
        self._check(node.iter)
        self.generic_visit(node)

    def visit_Starred(self, node: ast.Starred) -> None:
        self._check(node.value)
        self.generic_visit(node)

    def visit_Set(self, node: ast.Set) -> None:
        for each in node.elts:  # a set made of sets has no order to lose
            self.visit(each.value if isinstance(each, ast.Starred) else each)

    def visit_comprehension(self, node: ast.comprehension) -> None:
        self._check(node.iter)
        self.generic_visit(node)

    def visit_SetComp(self, node: ast.SetComp) -> None:
        for part in (node.elt, *(clause.iter for clause in node.generators)):
            self.visit(part)

    def visit_Call(self, node: ast.Call) -> None:
        name = ast.unparse(node.func).rpartition(".")[2]
        if name in ORDERED_BY or (name in ("max", "min") and node.keywords):
            for argument in node.args:
                self._check(argument)
        if name == "pop" and isinstance(node.func, ast.Attribute):
            self._check(node.func.value)
        for part in (node.func, *node.args, *(keyword.value for keyword in node.keywords)):
            if name in IGNORES_ORDER and isinstance(part, ast.GeneratorExp | ast.ListComp):
                self.visit_SetComp(ast.SetComp(part.elt, part.generators))
            else:
                self.visit(part)


def _names_a_set(annotation: ast.AST | None) -> bool:
    return annotation is not None and ast.unparse(annotation).startswith(("set", "frozenset"))


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ("def f(a: set[bytes]):\n for x in a: send(x)", True),
        ("def f(a: set[bytes]):\n return [x for x in a]", True),
        ("def f(a: set[bytes]):\n return (*a, 1)", True),
        ("def f(a, b):\n left = set(a) - b\n return left.pop()", True),
        ("class A:\n def f(self): self.a = {1}\n def g(self): return list(self.a)", True),
        ("def f(a: set[bytes]):\n return min(a, key=len)", True),
        ("def f(a: set[bytes]):\n for x in sorted(a): send(x)", False),
        ("def f(a: set[bytes]):\n return {x[:1] for x in a}", False),
        ("def f(a: set[bytes]):\n return {*a, b''}", False),
        ("def f(a: set[bytes]):\n return sum(len(x) for x in a)", False),
        ("def f(a: set[bytes]): ...\ndef g(a: list[bytes]):\n return list(a)", False),
    ],
)
def test_a_set_whose_order_matters_is_found(code: str, is_found: bool) -> None:
    assert bool(SetIterations(ast.parse(code)).lines) == is_found


def test_no_order_of_a_set_reaches_a_file_a_message_or_a_decision() -> None:
    """One seed must be one run of the simulator, and one input one behaviour of a node."""
    for module, path in modules().items():
        if not is_at_a_seam(module):
            assert SetIterations(parsed(path)).lines == [], path
