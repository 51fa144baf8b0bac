"""Pack this installation as an archive from which another machine can run it.

    bin/gossipcache, bin/python    sh scripts
    packages/                      our package, with a `pyproject.toml`, and its dependencies
    libexec/, stdlib/              the interpreter with its fixed search path, and its modules
    lib/, libc/                    shared libraries; `libc/` is for hosts with an older glibc

NumPy is a third of all this, and only a permanent node needs it, so it has an archive of its own.
The archive for other architectures has only our package, and a script that installs the rest.
"""

import gzip
import importlib.metadata
import importlib.util
import io
import json
import marshal
import os
import re
import struct
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import ModuleType

from gossipcache.errors import UnsupportedVersion, explain_process_limits
from gossipcache.model.version import __version__
from gossipcache.ssh.shell import read_script
from gossipcache.system.build import NUMPY_SIZES, RUNTIME_SIZES
from gossipcache.system.compression import has_zstandard
from gossipcache.system.os_errors import suppress_failed_call

_HOST_MODULES = (
    "gossipcache.cli.remote",
    "gossipcache.sending.host.receiver",
    "gossipcache.sending.host.download",
    "gossipcache.sending.host.source",
    "gossipcache.sending.sender.cluster",
)
"""What a host of `send` imports."""
_PACKAGE = Path(__file__).parent.parent
_GZIP_MEMBER_BYTES = 4 * 2**20
_GZIP_LEVEL = 4
"""The archive is packed once, but uploaded to every host."""
_UNUSED_PATH = re.compile(
    r"(^|/)(tests?|_tests|__pycache__|site-packages|dist-packages|config-3[^/]*|ensurepip|idlelib"
    r"|profiling|pydoc_data|tkinter|turtledemo|pygments|markdown_it)(/|$)"
    r"|\.(pyi|a|h)$|^\.\./|^sitecustomize|^numpy/(f2py|fft|random)/"
    r"|^lib-dynload/(_test|_tkinter|_sqlite|_curses|_g?dbm|readline|_remote_debugging|_codecs_)"
)
_NUMPY_PREFIX = "packages/numpy"
_UNCHECKED_PYC_HEADER = importlib.util.MAGIC_NUMBER + struct.pack("<IQ", 1, 0)
"""Nobody edits a copy, so Python need not compare its bytecode with the source (PEP 552)."""
_ELF64_MAGIC = b"\x7fELF\x02\x01"
_ELF_HEADER = struct.Struct("<32xQ14xHH6x")
"""`e_phoff`, `e_phentsize` and `e_phnum`; see elf(5)."""
_ELF_SEGMENT = struct.Struct("<8xQ16xQ")
"""`p_offset` and `p_filesz`."""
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
requires-python = ">=3.15"
dependencies = {dependencies}
entry-points."fsspec.specs".gossipcache = "gossipcache.client.fsspec:CacheFileSystem"
"""
"""Tells a copy what it depends on, and lets users install the library from it."""


def pack_runtime() -> bytes:
    """Return a tar.gz archive for hosts of our architecture, with all that `send` needs.

    Raises `UnsupportedVersion` if this installation cannot be copied.
    """
    paths, _ = _list_installation()
    if _is_runtime_copy():
        return _pack(_read_files(paths) | _collect_bytecode(paths))
    with ThreadPoolExecutor(1) as executor:
        search = executor.submit(_find_libraries, paths)
        bytecode = _collect_bytecode(paths)
        own_bytecode = _collect_bytecode(_list_files(_PACKAGE, "packages/gossipcache/"))
    libraries, search_path = search.result()
    loaders = [path.name for path in libraries.values() if path.name.startswith("ld-linux")]
    if not loaders:
        raise UnsupportedVersion("this machine's Python does not use glibc")
    files = _read_files(paths | libraries) | bytecode
    _disable_prefixes(files, _list_prefixes(libraries, search_path))
    _disable_prefixes(own_bytecode, [_PACKAGE])
    glibc_minor = str(os.confstr("CS_GNU_LIBC_VERSION")).split(".")[1]
    scripts = {
        "bin/python": read_script("python.sh"),
        "libc/version": f"{loaders[0]} {glibc_minor}\n",
        "libexec/python._pth": _SEARCH_PATH,
        "stdlib/sitecustomize.py": _SITECUSTOMIZE,
    }
    return _pack(files | own_bytecode | _collect_own_files(scripts))


def pack_numpy() -> bytes:
    """Return a tar.gz archive of what a permanent node needs besides `pack_runtime`.

    Raises `UnsupportedVersion` if this installation lacks it too.
    """
    runtime_paths, paths = _list_installation()
    if not paths:
        raise UnsupportedVersion("this machine's gossipcache has no NumPy")
    if _is_runtime_copy():
        return _pack(_read_files(paths), NUMPY_SIZES)
    runtime_libraries, _ = _find_libraries(runtime_paths)
    libraries, search_path = _find_libraries(paths)
    lacking = {name: path for name, path in libraries.items() if name not in runtime_libraries}
    files = _read_files(paths | lacking)
    _disable_prefixes(files, _list_prefixes(libraries, search_path))
    return _pack(files, NUMPY_SIZES)


def pack_runtime_with_numpy() -> bytes:
    """Return both of the above as one archive, which can replace a copy in a single step."""
    files = {}
    for packed in (pack_runtime(), pack_numpy()):
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            for member in archive:
                content = archive.extractfile(member)
                assert content is not None
                files[member.name] = content.read()
    return _pack(files)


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


def _is_runtime_copy() -> bool:
    return Path(sys.prefix, "libexec/python._pth").exists()


def _list_installation() -> tuple[dict[str, Path], dict[str, Path]]:
    """Return the files of the runtime and those of NumPy, by their names in the archives."""
    if _is_runtime_copy():
        paths = _list_files(Path(sys.prefix), "")
    else:
        paths = {"libexec/python": Path(sys.executable).resolve()}
        paths |= _list_files(Path(sysconfig.get_path("stdlib")), "stdlib/")
        paths |= _list_dependency_files()
    numpy_names = [name for name in paths if name.startswith(_NUMPY_PREFIX)]
    numpy_paths = {name: paths.pop(name) for name in numpy_names}
    return paths, numpy_paths


def _collect_bytecode(paths: Mapping[str, Path]) -> dict[str, bytes]:
    """Return the bytecode of those `paths` that a host loads, and would take seconds to compile."""
    if sys.flags.optimize:  # Ours then lacks assertions.
        return {}
    for module in _HOST_MODULES:
        importlib.import_module(module)
    if has_zstandard():
        importlib.import_module("gossipcache.system.zstandard")
    # Unlike `getattr`, `vars` does not wake a lazy module.
    modules = [module for module in list(sys.modules.values()) if isinstance(module, ModuleType)]
    loaded = {vars(module).get("__file__") for module in modules}
    files = {}
    for name, path in paths.items():
        if path.suffix == ".py" and str(path) in loaded:
            code = SourceFileLoader(name, str(path)).get_code(name)
            cached_name = f"__pycache__/{path.stem}.{sys.implementation.cache_tag}.pyc"
            cached_path = os.path.join(os.path.dirname(name), cached_name)
            files[cached_path] = _UNCHECKED_PYC_HEADER + marshal.dumps(code)
    return files


def _list_dependency_files() -> dict[str, Path]:
    """Return the files of our dependencies that we use, by their names in the archive."""
    paths = {}
    for distribution in _list_dependencies():
        for path in distribution.files or ():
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
    with suppress_failed_call(ValueError, KeyError):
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
    binaries = [path for name, path in paths.items() if name.endswith((".so", "libexec/python"))]
    with explain_process_limits():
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


def _list_prefixes(libraries: Mapping[str, Path], search_path: Iterable[Path]) -> list[Path]:
    """Return the directories of this machine that may be compiled into a copy."""
    library_prefixes = (path.parent.parent for path in libraries.values())
    return [Path(sys.base_prefix), Path(sys.prefix), *library_prefixes, *search_path]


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
    return {name: _strip(path.read_bytes()) for name, path in paths.items() if path.is_file()}


def _strip(data: bytes) -> bytes:
    """Cut off the symbols and debug data of a 64-bit ELF file. Other data is returned as it is.

    The loader reads only segments, and these sections follow the last one.
    """
    if not data.startswith(_ELF64_MAGIC):
        return data
    table_start, entry_bytes, count = _ELF_HEADER.unpack_from(data)
    if not count:  # An object file has only sections.
        return data
    end = table_end = table_start + count * entry_bytes
    for position in range(table_start, table_end, entry_bytes):
        offset, size = _ELF_SEGMENT.unpack_from(data, position)
        end = max(end, offset + size)
    header = bytearray(data[: _ELF_HEADER.size])
    header[40:48] = bytes(8)  # e_shoff
    header[60:64] = bytes(4)  # e_shnum and e_shstrndx
    return bytes(header) + data[_ELF_HEADER.size : end]


def _pack(files: Mapping[str, bytes], sizes_name: str = RUNTIME_SIZES) -> bytes:
    # A copy that packs itself has such a list already.
    sizes = [f"{len(data)} {name}\n" for name, data in files.items() if name != sizes_name]
    files = {**files, sizes_name: os.fsencode("".join(sizes))}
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
        return b"".join(executor.map(partial(gzip.compress, compresslevel=_GZIP_LEVEL), members))
