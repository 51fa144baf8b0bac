"""Stand in for a Python that was built without an optional module."""

from pathlib import Path


def hide_zstandard(directory: Path) -> str:
    """Return a `PYTHONPATH` below `directory` with which `_zstd` cannot be imported."""
    path = directory / "without-zstandard"
    path.mkdir(exist_ok=True)
    (path / "_zstd.py").write_text("raise ModuleNotFoundError('no _zstd', name='_zstd')")
    return str(path)
