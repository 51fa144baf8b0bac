"""Record the README's animation: an import, an export, and an export after the source has died.

The machines are network namespaces with a real sshd, so this needs root and OpenSSH:

    hf download HuggingFaceTB/SmolLM2-135M --local-dir SmolLM2-135M
    python -m docs.record SmolLM2-135M > docs/images/recording.svg
"""

import os
import pty
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import termios
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from html import escape
from math import inf
from pathlib import Path

from rich.console import Console
from rich.terminal_theme import SVG_EXPORT_THEME
from rich.text import Text

from bench.directory_data import verify_copy
from bench.netns import Machine
from bench.ssh_hosts import create_ssh_network, rename_machines

LINK_MBIT_PER_S = 400
COLUMNS = 100
_PAUSE_S, _FINAL_PAUSE_S = 1.5, 6.0
_MIN_FRAME_S = 0.2
_CHARACTER_WIDTH, _LINE_HEIGHT, _MARGIN = 8.5, 20, 16
_CONTROL_PATTERN = re.compile(r"(\r|\n|\x1b\[2K|\x1b\[1A|\x1b\[\?25[hl])")
_BOLD, _GREEN, _YELLOW, _RESET = "\x1b[1m", "\x1b[92m", "\x1b[93m", "\x1b[0m"


@dataclass
class Line:
    """What a row of the terminal shows for a while, with its ANSI colours."""

    row: int
    text: str
    start_s: float
    end_s: float = inf


class Terminal:
    """Records what appears in each row. It knows only the controls that a progress bar uses."""

    def __init__(self) -> None:
        self.lines: list[Line] = []
        self.row = 0
        self._shown: dict[int, Line] = {}
        self._started_at = time.monotonic()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_at

    def write(self, output: str) -> None:
        for token in _CONTROL_PATTERN.split(output):
            if token == "\n":
                self.row += 1
            elif token == "\x1b[1A":
                self.row -= 1
            elif token == "\x1b[2K":
                with suppress(KeyError):
                    self._shown.pop(self.row).end_s = self.elapsed_s
            elif token and not _CONTROL_PATTERN.fullmatch(token):
                self._append(token)

    def _append(self, text: str) -> None:
        if self.row not in self._shown:
            self._shown[self.row] = Line(self.row, "", self.elapsed_s)
            self.lines.append(self._shown[self.row])
        self._shown[self.row].text += text

    def run(self, name: str, machine: Machine, command: str) -> None:
        """Show a prompt, and run `command` on a pseudo-terminal."""
        self.write(f"{_GREEN}{name}${_RESET} {_BOLD}{command}{_RESET}\n")
        controller, device = pty.openpty()
        termios.tcsetwinsize(device, (24, COLUMNS))
        variables = [f"PATH={Path(sys.executable).parent}:{os.defpath}", "TERM=xterm-256color"]
        arguments = [*machine.enter, "env", *variables, "LANG=C.UTF-8", "sh", "-c", command]
        with subprocess.Popen(arguments, stdin=device, stdout=device, stderr=device) as process:
            os.close(device)
            # Reading fails with EIO once the command has closed the terminal.
            with open(controller, "rb", buffering=0) as output, suppress(OSError):
                while chunk := output.read(2**16):
                    self.write(chunk.decode())
        if process.returncode:
            raise RuntimeError(f"cannot record {command!r}: {self.lines[-2:]}")
        time.sleep(_PAUSE_S)


def record(model: Path, directory: Path) -> str:
    """Move `model` between three machines below `directory`, and return an animated SVG."""
    with create_ssh_network(directory, 2) as (network, source, (second, third)):
        rename_machines(network, ("gpu1", "gpu2", "gpu3"))
        shutil.copytree(model, source.directory / model.name, ignore=shutil.ignore_patterns(".*"))
        source.gossipcache("cluster", "add", "gpu2", "gpu3")
        for machine in network.machines:
            network.limit_bandwidth(machine, LINK_MBIT_PER_S * 1_000_000 // 8)

        terminal = Terminal()
        terminal.run("gpu1", source, f"gossipcache import {model.name}")
        terminal.run("gpu2", second, f"gossipcache export {model.name}")
        network.unplug(network.machines[0])
        for pid in source.list_processes():
            os.kill(pid, signal.SIGKILL)
        terminal.write(f"{_YELLOW}# gpu1, the source, is unplugged and killed.{_RESET}\n")
        terminal.run("gpu3", third, f"gossipcache export {model.name}")
        verify_copy(source.directory / model.name, third.directory / model.name)
        return draw_animation(terminal.lines, terminal.elapsed_s + _FINAL_PAUSE_S)


def draw_animation(lines: list[Line], duration_s: float) -> str:
    """Return an SVG that loops. It starts with the final screen, for viewers that take a still."""
    width = round(COLUMNS * _CHARACTER_WIDTH + 2 * _MARGIN)
    height = (1 + max(line.row for line in lines)) * _LINE_HEIGHT + 2 * _MARGIN
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}"'
        f' viewBox="0 0 {width} {height}" font-family="DejaVu Sans Mono, Menlo, monospace"'
        f' font-size="14" fill="{SVG_EXPORT_THEME.foreground_color.hex}" xml:space="preserve">',
        f'<rect width="{width}" height="{height}" rx="6"'
        f' fill="{SVG_EXPORT_THEME.background_color.hex}"/>',
    ]
    for line in _merge_short_frames(lines):
        visibility = "visible" if line.end_s == inf else "hidden"
        key_times = f"0;{line.start_s / duration_s:.4f};{min(line.end_s / duration_s, 1):.4f}"
        elements.append(
            f'<text x="{_MARGIN}" y="{_MARGIN + 14 + line.row * _LINE_HEIGHT}"'
            f' visibility="{visibility}">{"".join(_draw_spans(line.text))}'
            '<animate attributeName="visibility" values="hidden;visible;hidden"'
            f' keyTimes="{key_times}" calcMode="discrete" dur="{duration_s:.1f}s"'
            f' begin="{_PAUSE_S - duration_s:.1f}s" repeatCount="indefinite"/></text>'
        )
    return "\n".join([*elements, "</svg>\n"])


def _merge_short_frames(lines: list[Line]) -> list[Line]:
    merged: list[Line] = []
    for line in lines:
        is_next_frame = bool(merged) and merged[-1].row == line.row and line.end_s != inf
        if is_next_frame and line.start_s - merged[-1].start_s < _MIN_FRAME_S:
            merged[-1].end_s = line.end_s
        else:
            merged.append(line)
    return merged


def _draw_spans(ansi_text: str) -> Iterator[str]:
    for text, style, _ in Text.from_ansi(ansi_text).render(Console()):
        attributes = ""
        if style is not None and style.color is not None:
            attributes += f' fill="{style.color.get_truecolor(SVG_EXPORT_THEME).hex}"'
        if style is not None and style.bold:
            attributes += ' font-weight="bold"'
        yield f"<tspan{attributes}>{escape(text)}</tspan>"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.stdout.write(record(Path(sys.argv[1]).resolve(), Path(temporary)))
