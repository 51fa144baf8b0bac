"""Pack this installation as an archive from which another machine can run it.

    bin/gossipcache, bin/python    sh scripts
    packages/                      our package, with a `pyproject.toml`, and its dependencies
    libexec/, stdlib/              the interpreter with its fixed search path, and its modules
    lib/, libc/                    shared libraries; `libc/` is for hosts with an older glibc

The archive for other architectures has only our package, and a script that installs the rest.
"""

from __future__ import annotations

import gzip
import importlib.metadata
import io
import json
import os
import re
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path

from gossipcache.errors import UnsupportedVersion
from gossipcache.model.version import __version__
from gossipcache.ssh.shell import read_script

_PACKAGE = Path(__file__).parent.parent
_GZIP_MEMBER_BYTES = 4 * 2**20
_UNUSED_PATH = re.compile(
    r"(^|/)(tests?|_tests|__pycache__|site-packages|dist-packages|config-3[^/]*|ensurepip|idlelib"
    r"|lib2to3|pydoc_data|tkinter|turtledemo|distutils|pygments|markdown_it)(/|$)"
    r"|\.(pyi|a|h)$|^\.\./|^sitecustomize"
    r"|^lib-dynload/(_test|_tkinter|_sqlite|_curses|_g?dbm|readline|nis|_codecs_)"
)
_LAZY_NUMPY_PATH = re.compile(r"numpy/(f2py|fft|random)/")
"""We use none of these packages, but NumPy 1 imports them at its start."""
_GLIBC_NAME = re.compile(r"ld-|lib(c|m|dl|rt|util|pthread|resolv)\.so")
_SYSTEM_PATH = re.compile(r"/($|(usr|lib|lib64)(/|$))")
"""Only root can write there, on any host."""
_SEARCH_PATH = "../stdlib\n../stdlib/lib-dynload\n../packages\nimport site\n"
"""A `._pth` file, which spares us variables that child processes would inherit."""
_SITECUSTOMIZE = """\
import os, sys
sys.prefix = sys.exec_prefix = os.path.abspath(__file__ + "/../..")
sys.executable = sys.prefix + "/bin/python"
"""
_PROJECT_TEMPLATE = """\
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "gossipcache"
version = "{version}"
dependencies = {dependencies}
entry-points."fsspec.specs".gossipcache = "gossipcache.client.fsspec:CacheFileSystem"
"""
"""Tells a copy what it depends on, and lets users install the library from it."""


def pack_runtime() -> bytes:
    """Return a tar.gz archive for hosts of our architecture, which need nothing else.

    Raises `UnsupportedVersion` if this installation cannot be copied.
    """
    if Path(sys.prefix, "libexec/python._pth").exists():  # We are such a copy ourselves.
        return _pack(_read_files(_list_files(Path(sys.prefix), "")))
    paths = {"libexec/python": Path(sys.executable).resolve()}
    paths |= _list_files(Path(sysconfig.get_path("stdlib")), "stdlib/")
    paths |= _list_dependency_files()
    libraries, search_path = _find_libraries(paths)
    loaders = [path.name for path in libraries.values() if path.name.startswith("ld-linux")]
    if not loaders:
        raise UnsupportedVersion("this machine's Python does not use glibc")
    files = _read_files(paths | libraries)
    library_prefixes = (path.parent.parent for path in libraries.values())
    prefixes = [Path(sys.base_prefix), Path(sys.prefix), *library_prefixes, *search_path]
    _disable_prefixes(files, prefixes)
    glibc_minor = str(os.confstr("CS_GNU_LIBC_VERSION")).split(".")[1]
    scripts = {
        "bin/python": read_script("python.sh"),
        "libc/version": f"{loaders[0]} {glibc_minor}\n",
        "libexec/python._pth": _SEARCH_PATH,
        "stdlib/sitecustomize.py": _SITECUSTOMIZE,
    }
    return _pack(files | _collect_own_files(scripts))


def pack_source() -> bytes:
    """Return a tar.gz archive for any host that has Python and a package index."""
    # The host's Python may need other dependencies than ours, so the versions only constrain.
    pins = [f"{found.name}=={found.version}" for found in _list_dependencies()]
    scripts = {
        "requirements.txt": "\n".join(_list_requirements()),
        "constraints.txt": "\n".join(pins),
        "setup": read_script("setup.sh"),
    }
    return _pack(_collect_own_files(scripts))


def _list_dependency_files() -> dict[str, Path]:
    """Return the files of our dependencies that we use, by their names in the archive."""
    is_numpy_lazy = not importlib.metadata.version("numpy").startswith("1.")
    paths = {}
    for distribution in _list_dependencies():
        for path in distribution.files or ():
            if is_numpy_lazy and _LAZY_NUMPY_PATH.match(str(path)):
                continue
            if not _UNUSED_PATH.search(str(path)):
                paths[f"packages/{path}"] = Path(str(path.locate()))
    return paths


def _collect_own_files(scripts: Mapping[str, str]) -> dict[str, bytes]:
    """Return our package and its command, along with `scripts`."""
    dependencies = json.dumps(_list_requirements())
    project = _PROJECT_TEMPLATE.format(version=__version__, dependencies=dependencies)
    command = read_script("gossipcache.sh")
    texts = {"bin/gossipcache": command, "packages/pyproject.toml": project, **scripts}
    # An editable installation does not record its files, so we have to look for them.
    package = _read_files(_list_files(_PACKAGE, "packages/gossipcache/"))
    return package | {name: text.encode() for name, text in texts.items()}


def _list_requirements() -> list[str]:
    # The metadata of an editable installation may be older than the source, and a copy has none.
    with suppress(OSError, ValueError, KeyError):
        project = tomllib.loads((_PACKAGE.parent / "pyproject.toml").read_text())["project"]
        if project["name"] == "gossipcache":
            return list(project["dependencies"])
    try:
        return _drop_extras(importlib.metadata.requires("gossipcache"))
    except importlib.metadata.PackageNotFoundError:
        raise UnsupportedVersion(
            "this machine's gossipcache has no package metadata",
            "install it on this machine with pip, pipx or uv",
        ) from None


def _drop_extras(requirements: Iterable[str] | None) -> list[str]:
    """Return the requirements that apply without an extra, such as `s3` or `test`."""
    unconditional = []
    for requirement in requirements or ():  # The metadata has None if there are none.
        belongs_to_extra = "extra ==" in requirement
        if not belongs_to_extra:
            unconditional.append(requirement)
    return unconditional


def _list_dependencies() -> list[importlib.metadata.Distribution]:
    """Follow every requirement that is installed, which saves us from evaluating markers."""
    found: dict[str, importlib.metadata.Distribution] = {}
    pending = _list_requirements()
    while pending:
        with suppress(importlib.metadata.PackageNotFoundError):
            distribution = importlib.metadata.distribution(re.split(r"[^\w.-]", pending.pop())[0])
            if distribution.name not in found:
                found[distribution.name] = distribution
                pending += _drop_extras(distribution.requires)
    return list(found.values())


def _find_libraries(paths: Mapping[str, Path]) -> tuple[dict[str, Path], list[Path]]:
    """Return the further libraries that `paths` need, and the directories that they name."""
    binaries = [paths["libexec/python"], *(path for path in paths.values() if path.suffix == ".so")]
    report = subprocess.run(
        ["ldd", *binaries],
        env=os.environ | {"LD_DEBUG": "libs"},
        capture_output=True,
        errors="surrogateescape",
        check=False,
    )
    # Wheels bring libraries of their own.
    packed = {path.resolve() for path in paths.values() if ".so" in path.name}
    libraries = {}
    for line in set(re.findall(r"^\t(?:\S+ => )?(/.+) \(0x", report.stdout, re.MULTILINE)):
        path = Path(os.path.normpath(line))
        if path.resolve() not in packed:
            directory = "libc" if _GLIBC_NAME.match(path.name) else "lib"
            libraries[f"{directory}/{path.name}"] = Path(line)
    searched = re.findall(r"search path=(.*)\t\t\(R(?:UN)?PATH from", report.stderr)
    return libraries, [Path(entry) for entry in ":".join(searched).split(":")]


def _disable_prefixes(files: dict[str, bytes], prefixes: Iterable[Path]) -> None:
    """Misspell some of our directories wherever they are compiled in, as in `/_ome/alice`.

    Another user of a host could create them, and put a library or an OpenSSL configuration there.
    Only root can create the misspelled path. We change nothing else, because a linker lets a string
    such as a version number share the end of another.
    """
    spellings = {text for path in prefixes for text in (str(path), os.path.realpath(path))}
    outermost: list[str] = []
    for text in sorted(spellings):
        is_covered = any(text.startswith(f"{outer}/") for outer in outermost)
        if text.startswith("/") and not _SYSTEM_PATH.match(text) and not is_covered:
            outermost.append(text)
    for prefix in map(os.fsencode, outermost):
        pattern = re.compile(re.escape(prefix) + rb"(?![\w.-])")
        for name, data in files.items():
            if prefix in data:
                files[name] = pattern.sub(lambda match: b"/_" + match[0][2:], data)


def _list_files(root: Path, prefix: str) -> dict[str, Path]:
    """Return the files below `root` that we use, by their names in the archive."""
    return {f"{prefix}{path}": root / path for path in _walk(root, "")}


def _walk(root: Path, directory: str) -> Iterator[str]:
    for entry in os.scandir(root / directory):
        path = directory + entry.name
        if _UNUSED_PATH.search(path):
            continue
        if entry.is_dir():
            yield from _walk(root, f"{path}/")
        else:
            yield path


def _read_files(paths: Mapping[str, Path]) -> dict[str, bytes]:
    # Distributions remove some files that the metadata lists, or that symlinks point to.
    return {name: path.read_bytes() for name, path in paths.items() if path.is_file()}


def _pack(files: Mapping[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for name, data in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            info.mode = 0o755 if data.startswith((b"#!", b"\x7fELF")) else 0o644
            archive.addfile(info, io.BytesIO(data))
    # A gzip file may have several members (RFC 1952), so threads can compress one each.
    view, size = buffer.getbuffer(), _GZIP_MEMBER_BYTES
    members = (view[start : start + size] for start in range(0, len(view), size))
    with ThreadPoolExecutor(os.cpu_count()) as executor:
        return b"".join(executor.map(partial(gzip.compress, compresslevel=1), members))
