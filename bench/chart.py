"""Draw the README's bar chart from the table that the benchmark of a broadcast prints.

python -m bench compression --part broadcast --data MODEL >broadcast.md
python -m bench.chart --model NAME broadcast.md >docs/images/broadcast.svg
"""

import re
from collections.abc import Mapping
from html import escape
from typing import TextIO

import click

_TIME_ROW = re.compile(r"^\| (?P<case>.+? Mbit/s): (?P<tool>.+?) \| (?P<seconds>[\d.]+) s\b", re.M)
_WIDTH, _MARGIN, _TITLE_HEIGHT = 720, 20, 52
_ROW_HEIGHT, _BAR_HEIGHT = 38, 26
_BAR_LEFT, _MAX_BAR_WIDTH = 240, 400
_LABEL_GAP = 10
_OUR_COLOR, _RIVAL_COLOR, _TEXT_COLOR = "#0969da", "#afb8c1", "#1f2328"


def parse_broadcast(results: str) -> tuple[str, dict[str, float]]:
    """Return the title of the first broadcast in `results`, and the seconds that each tool took."""
    rows = _TIME_ROW.findall(results)
    if not rows:
        raise click.ClickException(
            "cannot draw the chart: the results contain no broadcast\n"
            "run `python -m bench compression --part broadcast`"
        )
    title = rows[0][0]
    return title, {tool: float(seconds) for case, tool, seconds in rows if case == title}


def draw_chart(title: str, times_s: Mapping[str, float]) -> str:
    """Return an SVG image with a bar for each tool, the fastest first."""
    height = _TITLE_HEIGHT + len(times_s) * _ROW_HEIGHT + _LABEL_GAP
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}"'
        f' viewBox="0 0 {_WIDTH} {height}" font-family="sans-serif" font-size="15"'
        f' fill="{_TEXT_COLOR}">',
        # The background keeps the text readable on dark pages.
        f'<rect width="{_WIDTH}" height="{height}" rx="6" fill="white"/>',
        f'<text x="{_MARGIN}" y="32"><tspan font-weight="bold">{escape(title)}</tspan>'
        " (shorter is better)</text>",
    ]
    for row, tool in enumerate(sorted(times_s, key=times_s.__getitem__)):
        top = _TITLE_HEIGHT + row * _ROW_HEIGHT
        width = round(_MAX_BAR_WIDTH * times_s[tool] / max(times_s.values()))
        color = _OUR_COLOR if tool.startswith("gossipcache") else _RIVAL_COLOR
        baseline = f'y="{top + _BAR_HEIGHT // 2}" dominant-baseline="central"'
        lines += [
            f'<text x="{_MARGIN}" {baseline}>{escape(tool)}</text>',
            f'<rect x="{_BAR_LEFT}" y="{top}" width="{width}" height="{_BAR_HEIGHT}"'
            f' fill="{color}"/>',
            f'<text x="{_BAR_LEFT + width + _LABEL_GAP}" {baseline}>{times_s[tool]:g} s</text>',
        ]
    return "\n".join([*lines, "</svg>"])


@click.command()
@click.argument("results", type=click.File())
@click.option("--model", required=True, help="The name of the model, for the title.")
def main(results: TextIO, model: str) -> None:
    """Print an SVG chart of the first broadcast in RESULTS, the output of `python -m bench`."""
    case, times_s = parse_broadcast(results.read())
    click.echo(draw_chart(f"{model}, {case}", times_s))


if __name__ == "__main__":
    main()
