"""Makes the documents that tell what the code says: messages, metrics, settings and errors.

python docs/generate.py            rewrites the files
python docs/generate.py --check    exits 1 if one is out of date
"""

from __future__ import annotations

import ast
import importlib
import inspect
import pkgutil
import sys
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from pathlib import Path
from types import ModuleType

import click
import msgspec.inspect as types
from msgspec import Struct

import gossipcache.protocol.manifest
import gossipcache.protocol.messages
import gossipcache.protocol.policy
from gossipcache import errors
from gossipcache.cli.node import run_command
from gossipcache.home.settings import load_settings
from gossipcache.model import config
from gossipcache.protocol.codec import Message
from gossipcache.system.metrics import METRICS

DOCS = Path(__file__).resolve().parent


def protocol() -> str:
    """The whole text of the protocol document."""
    modules = [gossipcache.protocol.manifest, gossipcache.protocol.policy] + [
        importlib.import_module(f"gossipcache.protocol.messages.{found.name}")
        for found in pkgutil.iter_modules(gossipcache.protocol.messages.__path__)
    ]
    sections = [section for module in modules for section in _module(module)]
    return (DOCS / "_templates/protocol-head.md").read_text() + "\n" + "\n".join(sections)


def metrics() -> str:
    """The whole text of the document about metrics."""
    lines = ["| metric | kind | labels | meaning |", "|---|---|---|---|"]
    lines += [
        f"| `{metric.full_name}` | {metric.kind} | {', '.join(metric.labels)} | {metric.help} |"
        for metric in METRICS
    ]
    return (DOCS / "_templates/metrics-head.md").read_text() + "\n" + "\n".join(lines) + "\n"


def _module(module: ModuleType) -> list[str]:
    own = [
        kind
        for kind in vars(module).values()
        if inspect.isclass(kind) and issubclass(kind, Struct) and kind.__module__ == module.__name__
    ]
    if not own:
        return []
    title = module.__name__.rpartition(".")[2].replace("_", " ").capitalize()
    return [f"### {title}\n", _prose(module), *(_struct(kind) for kind in own)]


def _prose(subject: object) -> str:
    return (inspect.getdoc(subject) or "").replace("\n    ", "\n        ") + "\n"


def _struct(kind: type[Struct]) -> str:
    info = types.type_info(kind)
    assert isinstance(info, types.StructType)
    form = f'message `"{info.tag}"`' if issubclass(kind, Message) else "part"
    if info.array_like:
        form += ", compact"
    lines = [f"#### {kind.__name__} ({form})\n", _prose(kind)]
    if info.fields:
        notes = _field_notes(kind)
        lines += ["| field | type and limits | meaning |", "|---|---|---|"]
        lines += [
            f"| `{field.encode_name}` | {_describe(field.type)} | {notes.get(field.name, '')} |"
            for field in info.fields
        ]
    return "\n".join(lines) + "\n"


def _field_notes(kind: type) -> dict[str, str]:
    body = ast.parse(inspect.getsource(kind).lstrip()).body[0]
    assert isinstance(body, ast.ClassDef)
    notes = {}
    for field, after in zip(body.body, body.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(after, ast.Expr)
            and isinstance(after.value, ast.Constant)
        ):
            notes[field.target.id] = " ".join(str(after.value.value).split())
    return notes


def _describe(kind: types.Type) -> str:
    match kind:
        case types.Metadata():
            return _describe(kind.type)
        case types.BytesType() | types.StrType():
            name = "bytes" if isinstance(kind, types.BytesType) else "text"
            return f"{name}{_range(kind.min_length, kind.max_length, ' long')}{_shape(kind)}"
        case types.IntType():
            return f"integer{_range(kind.ge, kind.le, '')}"
        case types.VarTupleType() | types.ListType():
            size = _range(kind.min_length, kind.max_length, " items")
            return f"array of {_describe(kind.item_type)}{size}"
        case types.TupleType():
            return f"array of ({', '.join(_describe(item) for item in kind.item_types)})"
        case types.DictType():
            return f"map of {_describe(kind.key_type)} to {_describe(kind.value_type)}"
        case types.UnionType():
            return " or ".join(_describe(item) for item in kind.types)
        case types.LiteralType():
            return " or ".join(f"`{value}`" for value in kind.values)
        case types.StructType():
            return kind.cls.__name__
        case types.NoneType():
            return "nothing"
        case types.BoolType():
            return "true or false"
        case _:
            return type(kind).__name__.removesuffix("Type").lower()


def _shape(kind: types.BytesType | types.StrType) -> str:
    pattern = kind.pattern if isinstance(kind, types.StrType) else None
    return "" if pattern is None else f", `{pattern}`".replace("|", "\\|")


def _range(low: int | None, high: int | None, unit: str) -> str:
    if low is None and high is None:
        return ""
    if low == high:
        return f", {low}{unit}"
    if high is None:
        return f", at least {low}{unit}"
    bound = f"2^{high.bit_length()} - 1" if high > 2**31 - 2 else str(high)
    return f", {low or 0} to {bound}{unit}"


def settings() -> str:
    """Each setting with its default and meaning."""
    lines = [
        "# Settings\n",
        "Set these in `config.toml` in the node's home, or in the environment, where",
        "`transfer.max_uploads` is `GOSSIPCACHE_TRANSFER_MAX_UPLOADS`. [limits.md](limits.md) has",
        "what most users need. `gossipcache config show` prints what holds on a machine.\n",
        "A flag overrides the environment, which overrides `config.toml`.",
        "`gossipcache config set KEY VALUE` and `config unset KEY` edit the file and keep its",
        "comments. `node start`, `node restart`, `cluster init` and `join` save their flags in it",
        "once the node has started. The flags of `node run` apply to that run only.\n",
        "A node that a command or the library starts automatically uses these settings too. If",
        "they give it an address or a socket to serve, it does not stop when idle.\n",
        "| setting | default | meaning |",
        "|---|---|---|",
    ]
    flags = {flag.name: flag.help for flag in run_command.params if isinstance(flag, click.Option)}
    notes = flags | _field_notes(config.NodeConfig)
    notes["idle_timeout_s"] = "A node that was started automatically exits when idle this long."
    for item in fields(config.NodeConfig):
        if is_dataclass(item.default_factory):
            group = item.default_factory
            notes |= {f"{item.name}.{name}": note for name, note in _field_notes(group).items()}
    for setting in load_settings({}, {}, "", ""):
        default = "" if setting.value in (None, (), "") else f"`{_value(setting.value)}`"
        lines.append(f"| `{setting.key}` | {default} | {notes.get(setting.key, '')} |")
    return "\n".join(lines) + "\n"


def _value(value: object) -> str:
    return ",".join(sorted(value)) if isinstance(value, frozenset) else str(value)


def messages() -> str:
    """Each kind of error, with its exit code and the usual next step."""
    lines = [
        "# Errors\n",
        "A command that fails prints `error: CAUSE` and `hint: NEXT STEP` on stderr. With `--json` it",
        "prints an object with the code too. In Python, each is a class in `gossipcache.errors`.\n",
        "| exit | code | class | what it means | usual next step |",
        "|---|---|---|---|---|",
    ]
    found = _subclasses(errors.GossipcacheError)
    for kind in sorted(found, key=lambda kind: (kind.exit_code, kind.code)):
        what = " ".join((kind.__doc__ or "").partition("\n\n")[0].split())
        names = f"{kind.exit_code} | `{kind.code}` | `{kind.__name__}`"
        lines.append(f"| {names} | {what} | {kind.default_hint} |")
    return "\n".join(lines) + "\n"


def _subclasses(kind: type[errors.GossipcacheError]) -> Iterator[type[errors.GossipcacheError]]:
    yield kind
    for each in kind.__subclasses__():
        yield from _subclasses(each)


def main() -> None:
    """Rewrites the documents, or with `--check` compares them."""
    documents = {
        "protocol": protocol,
        "metrics": metrics,
        "settings": settings,
        "errors": messages,
    }
    for name, make in documents.items():
        target, made = DOCS / "reference" / f"{name}.md", make()
        if "--check" not in sys.argv:
            target.write_text(made)
        elif target.read_text() != made:
            sys.exit(f"{target.name} is out of date: run python docs/generate.py")


if __name__ == "__main__":
    main()
