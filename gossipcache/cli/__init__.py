"""The `gossipcache` command, and what all its commands share: options, and how results are printed.

Its contract is in `docs/cli.md`.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from functools import wraps
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, TypeVar, cast

import click

from gossipcache.client.api import ControlClient, task_path, task_query_fields
from gossipcache.errors import GossipcacheError, Interrupted, UsageError, normalize_error
from gossipcache.home.directory import Home, resolve_home
from gossipcache.model.units import (
    format_size,
    parse_duration,
    parse_lifetime,
    parse_rate,
    parse_size,
)
from gossipcache.model.version import __version__
from gossipcache.requests import TaskQuery

if TYPE_CHECKING:
    from rich.progress import Progress, TaskID


F = TypeVar("F", bound=Callable[..., Any])
FORMATS = ("human", "json")
MAX_CODE_BYTES = 64 * 1024


@dataclass(slots=True)
class Shared:
    """The options of every command, given before or after the name of the command."""

    home_path: str | None = None
    format: str | None = None
    quiet: bool = False
    no_progress: bool = False
    _home: Home | None = None

    @property
    def home(self) -> Home:
        """The home folder: `--home`, `GOSSIPCACHE_HOME`, or this user's own."""
        if self._home is None:
            self._home = resolve_home(self.home_path)
        return self._home

    @contextmanager
    def lock_home(self, lock: Callable[[Home], AbstractContextManager[None]]) -> Iterator[Home]:
        """Create the home and hold `lock` on it. Raise `HomeInUse` if another host uses it."""
        while True:
            home = self.home
            home.prepare()
            with lock(home):
                # Another host may have claimed the default home while we waited for the lock.
                self._home = resolve_home(self.home_path)
                if self._home.path == home.path:
                    home.check_host()
                    yield home
                    return

    @property
    def wants_json(self) -> bool:
        """Whether `--format` or `GOSSIPCACHE_FORMAT` asks for JSON. Without them the output is
        text, in a pipe too."""
        asked = self.format or os.environ.get("GOSSIPCACHE_FORMAT", "human")
        if asked not in FORMATS:
            raise UsageError(f"GOSSIPCACHE_FORMAT is {asked!r}", f"use {' or '.join(FORMATS)}")
        return asked == "json"

    @property
    def shows_progress(self) -> bool:
        """Whether a progress bar is drawn: on a terminal only."""
        return sys.stderr.isatty() and not self.quiet and not self.no_progress

    def client(self, *, may_start: bool = False) -> ControlClient:
        """The node of this home. `may_start`: a lone node is started if the home names no
        cluster. Raises `NodeUnreachable`."""
        home = self.home
        client = ControlClient(home)
        if client.is_listening() and not home.has_lower_process_limits():
            return client
        from gossipcache.client.autostart import find_node  # not needed as a rule

        return find_node(client, start=may_start, announce=self.say)

    def say(self, message: str) -> None:
        """A message for the user on stderr, unless `--quiet`."""
        if not self.quiet:
            tell(printable(message))

    def show(self, value: dict[str, Any], human: Callable[[], Iterable[str]]) -> None:
        """Prints a result on stdout: `value` as JSON, or the lines of `human`."""
        if self.wants_json:
            click.echo(json.dumps(value))
        else:
            for line in human():
                click.echo(printable(line))


class ProgressBar:
    """Draws the progress of an import or export, and says which nodes it waits for. `rich` loads
    with the first event."""

    def __init__(self, title: str, *, enabled: bool, say: Callable[[str], None]) -> None:
        """`enabled`: whether a bar is drawn. `say` takes the lines that are said in any case."""
        self._say = say
        self._waits_for = ""
        self._phase = title
        self._enabled = enabled
        self._bar: Progress | None = None
        self._row: TaskID | None = None

    def __enter__(self) -> ProgressBar:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._bar is not None:
            self._bar.stop()

    def __call__(self, event: dict[str, Any]) -> None:
        """Shows one progress event of the control API."""
        waits_for = event.get("waits_for") or ""
        if waits_for and waits_for != self._waits_for:
            self._say(f"waiting for {waits_for}")
        self._waits_for = waits_for
        if not self._enabled:
            return
        if self._bar is None:
            self._start()
        assert self._bar is not None
        assert self._row is not None
        phase = event.get("phase") or self._phase
        if phase != self._phase:
            self._phase = phase
            self._bar.reset(self._row)  # The rate of one phase says nothing about the next one.
        sources = len(event.get("sources") or ())
        self._bar.update(
            self._row,
            description=phase,
            completed=event["done_bytes"],
            total=event.get("total_bytes") or None,
            sources=f"{sources} source{'' if sources == 1 else 's'}" if sources else "",
        )

    def _start(self) -> None:
        from rich.console import Console
        from rich.progress import (
            BarColumn,
            DownloadColumn,
            Progress,
            ProgressColumn,
            Task,
            TextColumn,
            TimeRemainingColumn,
        )
        from rich.text import Text

        class RateColumn(ProgressColumn):
            """In the units that sizes have; rich's own counts in powers of 1000."""

            def render(self, task: Task) -> Text:
                speed = task.finished_speed or task.speed
                return Text(f"{format_size(speed)}/s" if speed else "")

        self._bar = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(),
            DownloadColumn(binary_units=True),
            RateColumn(),
            TimeRemainingColumn(),
            TextColumn("{task.fields[sources]}"),
            console=Console(stderr=True),
            transient=True,
        )
        self._row = self._bar.add_task(self._phase, total=None, sources="")
        self._bar.start()


def problem_text(problem: dict[str, str]) -> str:
    """A problem of a node as one sentence with its next step."""
    return f"warning: {problem['message']}. TRY: {problem['hint']}."


def tell(line: str) -> None:
    """A line on stderr; the command's outcome does not hang on whether it can be written."""
    with suppress(OSError):
        click.echo(line, err=True)


def tell_error(error: GossipcacheError, *, as_json: bool) -> None:
    """An error as one line on stderr, and with `as_json` also as an object."""
    what, hint = (_sentence(text) for text in (error.message, error.hint or error.default_hint))
    if not what.endswith(")"):
        what += f" ({error.code.replace('_', ' ')})"
    tell(f"error: {what}. TRY: {hint}.")
    if as_json:
        fields = {"code": error.code, "message": error.message, "hint": error.hint}
        tell(json.dumps({"error": fields}))


def _sentence(text: str) -> str:
    return printable(" ".join(text.split())).rstrip(".")


def printable(text: str) -> str:
    """`text` without control characters: a cid of a stranger cannot steer the terminal."""
    return "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def table(header: tuple[str, ...], rows: Iterable[tuple[object, ...]]) -> list[str]:
    """Aligned columns under a header."""
    lines = [header, *(tuple(map(str, row)) for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(header))]
    return [
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    ]


class SizeType(click.ParamType[int]):
    """`64KiB`, `1.5GB`."""

    name = "size"

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Bytes."""
        return value if isinstance(value, int) else _read(parse_size, value, self, param, ctx)


class DurationType(click.ParamType[float]):
    """`30s`, `10m`, `2h`, `7d`."""

    name = "duration"

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        """Seconds."""
        return value if isinstance(value, float) else _read(parse_duration, value, self, param, ctx)


class LifetimeType(DurationType):
    """`2h`, `7d`; a number needs its unit."""

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        """Seconds."""
        return value if isinstance(value, float) else _read(parse_lifetime, value, self, param, ctx)


class RateType(click.ParamType[int]):
    """`100MiB/s`; `none` is 0."""

    name = "rate"

    def convert(self, value: Any, param: Any, ctx: Any) -> int:
        """Bytes a second."""
        return value if isinstance(value, int) else _read(parse_rate, value, self, param, ctx)


def _read(
    parse: Callable[[str], Any], value: Any, kind: click.ParamType[Any], param: Any, ctx: Any
) -> Any:
    try:
        return parse(str(value))
    except UsageError as error:
        kind.fail(f"{error.message} ({error.hint})", param, ctx)


SIZE = SizeType()
DURATION = DurationType()
LIFETIME = LifetimeType()
RATE = RateType()


def shared_options(command: F) -> F:
    """Adds the options of `Shared`; they may stand before or after the command's name."""
    for decorate in reversed((
        click.option("--home", type=click.Path(), metavar="DIR", **_kept("home_path"),
                     help="Folder of the node: configuration, key, store, control socket."),
        click.option("--format", type=click.Choice(FORMATS), **_kept("format"),
                     help="Text for people, the default, or JSON for programs."),
        click.option("--json", "as_json", flag_value="json", **_kept("format"),
                     help="Short for --format json."),
        click.option("-q", "--quiet", is_flag=True, default=None, **_kept("quiet"),
                     help="No messages and no progress on stderr."),
        click.option("--no-progress", is_flag=True, default=None, **_kept("no_progress"),
                     help="No progress bar."),
    )):  # fmt: skip
        command = decorate(command)
    return command


def _kept(name: str) -> dict[str, Any]:
    def keep(ctx: click.Context, _param: click.Parameter, value: Any) -> None:
        shared = ctx.ensure_object(Shared)
        if value is not None:
            setattr(shared, name, value)

    return {"expose_value": False, "callback": keep}


def task_name(task: dict[str, Any]) -> str:
    """The name of a task in printed results: cid (or id, if the cid is unknown) and tag."""
    return f"{task['cid'] or task['task_id']}" + (f" tag {task['tag']}" if task["tag"] else "")


def tell_if_absent(shared: Shared, client: ControlClient, task: TaskQuery) -> None:
    """Tells the user if the task has no content yet, since a tag may have been forgotten."""
    try:
        client.call("GET", task_path(task.cid), query=task_query_fields(task))
    except GossipcacheError as error:
        shared.say(f"waiting for content: {error.message}. TRY: {error.hint}.")


def shown_address(address: str) -> str:
    """The address of a node; a lone node listens on no port."""
    return "no port" if address.endswith(":0") else address


def tag_option(command: F) -> F:
    """Adds `-t/--tag`."""
    option = click.option("-t", "--tag", default="", help="Tells tasks of one cid apart.")
    return option(command)


def task_argument(
    *, pinned: bool = False, optional: bool = False, then: str = ""
) -> Callable[[F], F]:
    """Gives the command a `task` (`TaskQuery`). The user names it by the first word or `-i/--cid`,
    and by `-t/--tag`.

    `pinned`: also by `--digest` and `--publisher`. `optional`: `task` is None if none is named.
    `then`: an option that can also be given as the second word.
    """

    def decorate(command: F) -> F:
        @wraps(command)
        def run(
            *given: Any, cid: str | None, tag: str, words: tuple[str, ...], **others: Any
        ) -> Any:
            named = {"cid": cid} | ({then: others[then]} if then else {})
            cid, *more = positionals(words, **named)
            if then:
                (others[then],) = more
            pins = (others.pop("digest"), others.pop("publisher")) if pinned else (None, None)
            if optional and not (cid or tag or any(pins)):
                return command(*given, task=None, **others)
            task = TaskQuery(required(cid, "the task", "-i CID"), tag, *pins)
            if task.digest is not None:
                check_digest(task.digest)
            return command(*given, task=task, **others)

        options = [
            click.option("-i", "--cid", help="Content id; also accepted as a positional."),
            tag_option,
        ]
        if pinned:
            help_ = "Accept what this node published only."
            options += [
                click.option("--digest", metavar="ALGORITHM:HEX", help="Accept this content only."),
                click.option("--publisher", metavar="NODE", help=help_),
            ]
        words = click.argument("words", nargs=-1, metavar="[CID] [PATH]" if then else "[CID]")
        for add in (words, *reversed(options)):
            run = add(run)
        return cast("F", run)

    return decorate


def no_start_option(command: F) -> F:
    """Adds `--no-start`."""
    option = click.option(
        "--no-start", is_flag=True, help="Fail with exit 4 instead of starting a lone node."
    )
    return option(command)


def positionals(values: tuple[str, ...], **named: str | None) -> tuple[str | None, ...]:
    """The values named by option, the others filled from the positionals in order."""
    left = list(values)
    filled = tuple(
        value if value is not None else (left.pop(0) if left else None) for value in named.values()
    )
    if left:
        raise UsageError(
            f"{left[0]!r} is one word too many",
            "name one task at a time, and its tag by -t TAG",
        )
    return filled


def required(value: str | None, what: str, spelling: str) -> str:
    """`value`, which must have been given."""
    if not value:
        raise click.UsageError(f"Missing {what}: give {spelling}.")
    return value


def check_digest(digest: str) -> None:
    """Raises `UsageError` for a digest without its kind."""
    if ":" not in digest:
        raise UsageError(
            f"{digest!r} is no digest", "write its kind too, as in sha256:0123…; `stat` shows it"
        )


def example(*lines: str) -> str:
    """The end of a command's help."""
    return "\n".join(("\b", "Example:", *(f"  gossipcache {line}" for line in lines)))


pass_shared = click.make_pass_decorator(Shared, ensure=True)


def code_text(code: str) -> str:
    """The code that the user gave as such, in a file, or on stdin, also with all that `gossipcache
    cluster init` prints before it."""
    path = Path(code)
    if code == "-":
        code = sys.stdin.read(MAX_CODE_BYTES)
    elif len(code) < 4096 and not code.lower().startswith(("gc1", "gs1")) and path.is_file():
        code = path.read_text(errors="replace")[:MAX_CODE_BYTES]
    return code.rpartition("gossipcache join ")[2]


# The program


COMMANDS = {
    "import": "objects",
    "export": "objects",
    "stat": "objects",
    "ls": "store",
    "delete": "objects",
    "send": "direct",
    "get": "direct",
    "push": "replication",
    "follow": "replication",
    "unfollow": "replication",
    "watch": "history",
    "history": "history",
    "pin": "store",
    "unpin": "store",
    "gc": "store",
    "verify": "store",
    "node": "node",
    "cluster": "cluster",
    "join": "cluster",
    "members": "cluster",
    "ring": "cluster",
    "limits": "limits",
    "config": "config",
    "doctor": "doctor",
    "plan": "plan",
    "demo": "demo",
    "help": "about",
    "version": "about",
}
"""Each command and the module that has it, in the order of the help."""
_GROUPS = frozenset(("node", "cluster", "config"))
_OTHER_NAMES = {
    **dict.fromkeys(("put", "add", "upload"), "import"),
    **dict.fromkeys(("download", "fetch", "pull", "cat"), "export"),
    **dict.fromkeys(("list", "dir"), "ls"),
    **dict.fromkeys(("rm", "remove", "del"), "delete"),
    **dict.fromkeys(("info", "show"), "stat"),
    **dict.fromkeys(("scp", "share"), "send"),
    **dict.fromkeys(("receive", "recv"), "get"),
    **{name: f"node {name}" for name in ("run", "start", "stop", "restart", "status", "drain")},
    **{name: f"cluster {name}" for name in ("init", "invite", "revoke")},
}
"""Common guesses, with the right command."""


class Commands(click.Group):
    """The commands, each loaded when it is asked for, so that a short one starts fast; Ctrl-C
    ends one as a typed error, without click's empty line."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        """The names of all commands, the usual ones first."""
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        """The command of that name."""
        module = COMMANDS.get(cmd_name)
        if module is None:
            return None
        kind = "group" if cmd_name in _GROUPS else "command"
        command: click.Command = getattr(
            import_module(f"gossipcache.cli.{module}"), f"{cmd_name}_{kind}"
        )
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """The command that `args` name. For a word that is none, the error names the command that
        the user probably means."""
        name = args[0]
        if name not in COMMANDS and not name.startswith("-"):
            from difflib import get_close_matches  # not needed as a rule

            meant = _OTHER_NAMES.get(name) or next(iter(get_close_matches(name, COMMANDS)), None)
            if meant is None:
                raise click.UsageError(f"No such command {name!r}", ctx)
            has_options = any(word.startswith("-") for word in args)
            words = ["--help"] if has_options else args[1:]
            raise UsageError(
                f"No such command {name!r}: did you mean {meant}?",
                f"`{shlex.join(('gossipcache', *meant.split(), *words))}`",
            )
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> object:
        """Runs the command."""
        try:
            return super().invoke(ctx)
        except KeyboardInterrupt as error:
            raise Interrupted("the command was broken off") from error


@click.group(
    cls=Commands,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    epilog='Shell completion: eval "$(_GOSSIPCACHE_COMPLETE=bash_source gossipcache)"',
)
@shared_options
@click.version_option(__version__, prog_name="gossipcache")
def cli() -> None:
    """A peer-to-peer file cache: import a file on one machine, export it on any other."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Runs one command and returns its exit code; errors end as one line on stderr."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    try:
        code = cli.main(given, prog_name="gossipcache", standalone_mode=False)
        sys.stdout.flush()
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help() if error.ctx else "", err=True)
        return 2
    except BrokenPipeError:
        return leave_quietly()
    except (Exception, KeyboardInterrupt) as error:
        code = report(_as_ours(error), given)
    forget_unwritten()
    return code if isinstance(code, int) else 0


def report(error: GossipcacheError, arguments: Sequence[str]) -> int:
    """Prints `error: WHAT (cause). TRY: next step.` and returns the exit code."""
    tell_error(error, as_json=_asks_for_json(arguments))
    return error.exit_code


def _as_ours(error: BaseException) -> GossipcacheError:
    """Any exception as an error that a user can read. None is shown with a traceback."""
    if isinstance(error, GossipcacheError | OSError):
        return normalize_error(error)
    if isinstance(error, (KeyboardInterrupt, click.Abort)):
        return Interrupted("the command was broken off")
    if isinstance(error, click.ClickException):
        return _usage(error)
    return GossipcacheError(f"this is a bug ({type(error).__name__}: {error})", "report it")


def _usage(error: click.ClickException) -> UsageError:
    path = "gossipcache"
    if isinstance(error, click.UsageError) and error.ctx is not None:
        path = error.ctx.command_path
    message = error.format_message()
    if isinstance(error, click.NoSuchOption) and error.ctx is not None:
        other = error.option_name.swapcase()
        if len(other) == 2 and any(other in one.opts for one in error.ctx.command.params):
            message += f": did you mean {other}?"
    return UsageError(message, f"`{path} --help` shows what it takes")


def _asks_for_json(arguments: Sequence[str]) -> bool:
    """Read from the raw arguments: they may be what the error is about."""
    words = list(arguments)
    if "--json" in words or "--format=json" in words or ("--format", "json") in pairwise(words):
        return True
    given = any(word.partition("=")[0] == "--format" for word in words)
    return not given and os.environ.get("GOSSIPCACHE_FORMAT") == "json"


def leave_quietly() -> int:
    """The reader of stdout went away: nothing more can be said to it."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return 1


def forget_unwritten() -> None:
    """Drops what stdout and stderr could not take: Python would try again at exit, and a full
    disk under either would then change the exit code."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())
