"""Define a bug as a source patch and apply it at import time, without modifying any file.

This module must not import the code under test, because a mutant has to be installed before its
target module is loaded.
"""

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source
from pathlib import Path
from types import CodeType, ModuleType

REPO_ROOT = Path(__file__).resolve().parent.parent.parent


class MutantError(Exception):
    """A mutant does not match the source, or its target module is already imported."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """A bug, defined by replacing the only occurrence of `old` in `module` with `new`."""

    name: str
    breaks: str
    """The symptom that a user or operator would report."""
    module: str
    old: str
    new: str
    scenarios: tuple[str, ...]
    """The scenarios expected to detect the bug, most likely first."""

    @property
    def path(self) -> Path:
        """The path of the target module's source file."""
        return (REPO_ROOT / self.module.replace(".", "/")).with_suffix(".py")

    def apply(self, source: str) -> str:
        """Return `source` with the patch applied.

        Raises `MutantError` unless `old` occurs exactly once.
        """
        found = source.count(self.old)
        if found != 1:
            raise MutantError(f"cannot apply {self.name}: found {found} matches in {self.module}")
        return source.replace(self.old, self.new)


def install_mutant(mutant: Mutant) -> None:
    """Install an import hook that applies `mutant` in this process.

    Raises `MutantError` if the target module is already imported.
    """
    if mutant.module in sys.modules:
        raise MutantError(f"cannot mutate {mutant.module}: module is already imported")
    sys.meta_path.insert(0, _MutantFinder(mutant))


class _MutantFinder(MetaPathFinder):
    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != self._mutant.module:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is None or spec.origin is None:
            raise MutantError(f"cannot apply {self._mutant.name}: module {fullname} not found")
        spec.loader = _MutantLoader(self._mutant, spec.origin)
        return spec


class _MutantLoader(SourceFileLoader):
    def __init__(self, mutant: Mutant, path: str) -> None:
        super().__init__(mutant.module, path)
        self._mutant = mutant

    def get_code(self, fullname: str) -> CodeType:
        # The inherited implementation would read or write a cached .pyc file.
        path = self.get_filename(fullname)
        source = self._mutant.apply(decode_source(self.get_data(path)))
        return compile(source, path, "exec", dont_inherit=True)
