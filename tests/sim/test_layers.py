"""Tests that the packages in `sim/` import each other in one direction only."""

from __future__ import annotations

import ast
from graphlib import TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).parents[2]
MODULES = {
    ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__"): path
    for path in (ROOT / "sim").rglob("*.py")
}


def find_imports(module: str, *, top_level_only: bool) -> set[str]:
    """Return the `sim` modules that `module` imports."""
    tree = ast.parse(MODULES[module].read_text())
    imports: set[str] = set()
    for node in tree.body if top_level_only else ast.walk(tree):
        if isinstance(node, ast.Import):
            imports.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            for alias in node.names:
                submodule = f"{node.module}.{alias.name}"
                imports.add(submodule if submodule in MODULES else node.module)
    return imports & MODULES.keys()


def test_modules_have_no_runtime_import_cycles() -> None:
    graph = {module: find_imports(module, top_level_only=True) for module in MODULES}
    TopologicalSorter(graph).prepare()


def test_packages_have_no_import_cycles() -> None:
    graph: dict[str, set[str]] = {}
    for module in MODULES.keys() - {"sim"}:
        package = module.split(".")[1]
        imports = find_imports(module, top_level_only=False) - {"sim"}
        graph.setdefault(package, set()).update(
            {name.split(".")[1] for name in imports} - {package}
        )
    TopologicalSorter(graph).prepare()
