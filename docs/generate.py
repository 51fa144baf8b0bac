"""Generate the protocol, metrics, settings and errors reference pages from the code.

python docs/generate.py            rewrite the pages
python docs/generate.py --check    exit with code 1 if a page is out of date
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
from prometheus_client.metrics import MetricWrapperBase

import gossipcache.protocol.manifest
import gossipcache.protocol.messages
import gossipcache.protocol.policy
from gossipcache import errors
from gossipcache.cli.node import run_command
from gossipcache.home.settings import load_settings
from gossipcache.model import config
from gossipcache.protocol.codec import Message
from gossipcache.system.metrics import Metrics

DOCS = Path(__file__).resolve().parent


def render_protocol() -> str:
    """Render the wire protocol page from the message definitions."""
    modules = [gossipcache.protocol.manifest, gossipcache.protocol.policy] + [
        importlib.import_module(f"gossipcache.protocol.messages.{submodule.name}")
        for submodule in pkgutil.iter_modules(gossipcache.protocol.messages.__path__)
    ]
    sections = [section for module in modules for section in _render_module(module)]
    return (DOCS / "_templates/protocol-head.md").read_text() + "\n" + "\n".join(sections)


def render_metrics() -> str:
    """Render the metrics page from the registry of `Metrics`."""
    lines = ["| metric | kind | labels | meaning |", "|---|---|---|---|"]
    # prometheus_client has no public way to list the labels of a family without samples.
    for collector in Metrics().registry._collector_to_names:
        assert isinstance(collector, MetricWrapperBase)
        (family,) = collector.describe()
        name = family.name + {"counter": "_total", "info": "_info"}.get(family.type, "")
        labels = ", ".join(collector._labelnames)
        lines.append(f"| `{name}` | {family.type} | {labels} | {family.documentation} |")
    return (DOCS / "_templates/metrics-head.md").read_text() + "\n" + "\n".join(lines) + "\n"


def _render_module(module: ModuleType) -> list[str]:
    structs = [
        kind
        for kind in vars(module).values()
        if inspect.isclass(kind) and issubclass(kind, Struct) and kind.__module__ == module.__name__
    ]
    if not structs:
        return []
    title = module.__name__.rpartition(".")[2].replace("_", " ").capitalize()
    return [
        f"### {title}\n",
        _render_docstring(module),
        *(_render_struct(kind) for kind in structs),
    ]


def _render_docstring(subject: object) -> str:
    return (inspect.getdoc(subject) or "").replace("\n    ", "\n        ") + "\n"


def _render_struct(kind: type[Struct]) -> str:
    info = types.type_info(kind)
    assert isinstance(info, types.StructType)
    form = "message" if issubclass(kind, Message) else "part"
    if info.tag is not None:
        form += f' `"{info.tag}"`'
    if info.array_like:
        form += ", compact"
    lines = [f"#### {kind.__name__} ({form})\n", _render_docstring(kind)]
    if info.fields:
        docs = _parse_field_docs(kind)
        lines += ["| field | type and limits | meaning |", "|---|---|---|"]
        lines += [
            f"| `{field.encode_name}` | {_describe_type(field.type)} | {docs.get(field.name, '')} |"
            for field in info.fields
        ]
    return "\n".join(lines) + "\n"


def _parse_field_docs(kind: type) -> dict[str, str]:
    body = ast.parse(inspect.getsource(kind).lstrip()).body[0]
    assert isinstance(body, ast.ClassDef)
    docs = {}
    for field, following in zip(body.body, body.body[1:], strict=False):
        if (
            isinstance(field, ast.AnnAssign)
            and isinstance(field.target, ast.Name)
            and isinstance(following, ast.Expr)
            and isinstance(following.value, ast.Constant)
        ):
            docs[field.target.id] = " ".join(str(following.value.value).split())
    return docs


def _describe_type(kind: types.Type) -> str:
    match kind:
        case types.Metadata():
            return _describe_type(kind.type)
        case types.BytesType() | types.StrType():
            name = "bytes" if isinstance(kind, types.BytesType) else "text"
            length = _format_range(kind.min_length, kind.max_length, " long")
            return f"{name}{length}{_format_pattern(kind)}"
        case types.IntType():
            return f"integer{_format_range(kind.ge, kind.le, '')}"
        case types.VarTupleType() | types.ListType():
            size = _format_range(kind.min_length, kind.max_length, " items")
            return f"array of {_describe_type(kind.item_type)}{size}"
        case types.TupleType():
            return f"array of ({', '.join(_describe_type(item) for item in kind.item_types)})"
        case types.DictType():
            return f"map of {_describe_type(kind.key_type)} to {_describe_type(kind.value_type)}"
        case types.UnionType():
            return " or ".join(_describe_type(item) for item in kind.types)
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


def _format_pattern(kind: types.BytesType | types.StrType) -> str:
    pattern = kind.pattern if isinstance(kind, types.StrType) else None
    return "" if pattern is None else f", `{pattern}`".replace("|", "\\|")


def _format_range(low: int | None, high: int | None, unit: str) -> str:
    if low is None and high is None:
        return ""
    if low == high:
        return f", {low}{unit}"
    if high is None:
        return f", at least {low}{unit}"
    bound = f"2^{high.bit_length()} - 1" if high > 2**31 - 2 else str(high)
    return f", {low or 0} to {bound}{unit}"


def render_settings() -> str:
    """Render the settings page from the fields of `NodeConfig`."""
    lines = [
        "# Settings\n",
        "Set these in `config.toml` in the node's home, or in the environment, where",
        "`transfer.max_uploads` is `GOSSIPCACHE_TRANSFER_MAX_UPLOADS`.",
        "`gossipcache config show` prints the current values. For the most common settings, see",
        "[Limit bandwidth and disk usage](../how-to/limit-resources.md).\n",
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
    docs = flags | _parse_field_docs(config.NodeConfig)
    docs["idle_timeout_s"] = "A node that was started automatically exits when idle this long."
    for item in fields(config.NodeConfig):
        if is_dataclass(item.default_factory):
            group = item.default_factory
            docs |= {f"{item.name}.{name}": doc for name, doc in _parse_field_docs(group).items()}
    for setting in load_settings({}, {}, "", "").list_public():
        default = "" if setting.value in (None, (), "") else f"`{_format_value(setting.value)}`"
        lines.append(f"| `{setting.key}` | {default} | {docs.get(setting.key, '')} |")
    return "\n".join(lines) + "\n"


def _format_value(value: object) -> str:
    return ",".join(sorted(value)) if isinstance(value, frozenset) else str(value)


def render_errors() -> str:
    """Render the errors page from the subclasses of `GossipcacheError`."""
    lines = [
        "# Errors\n",
        "A failed command prints an `error:` line and a `hint:` line to stderr. With `--json`, it",
        "prints an object that also has the error code. The classes are in `gossipcache.errors`.\n",
        "| exit | code | class | meaning | default hint |",
        "|---|---|---|---|---|",
    ]
    error_classes = _walk_subclasses(errors.GossipcacheError)
    for kind in sorted(error_classes, key=lambda kind: (kind.exit_code, kind.code)):
        summary = " ".join((kind.__doc__ or "").partition("\n\n")[0].split())
        names = f"{kind.exit_code} | `{kind.code}` | `{kind.__name__}`"
        lines.append(f"| {names} | {summary} | {kind.default_hint} |")
    return "\n".join(lines) + "\n"


def _walk_subclasses(
    kind: type[errors.GossipcacheError],
) -> Iterator[type[errors.GossipcacheError]]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _walk_subclasses(subclass)


def main() -> None:
    """Rewrite the pages, or with `--check` verify that they are current."""
    pages = {
        "protocol": render_protocol,
        "metrics": render_metrics,
        "settings": render_settings,
        "errors": render_errors,
    }
    for name, render in pages.items():
        target, text = DOCS / "reference" / f"{name}.md", render()
        if "--check" not in sys.argv:
            target.write_text(text)
        elif target.read_text() != text:
            sys.exit(f"{target.name} is out of date: run python docs/generate.py")


if __name__ == "__main__":
    main()
