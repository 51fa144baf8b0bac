"""Tests for the chart of a broadcast."""

from xml.etree import ElementTree

from bench.chart import draw_chart, parse_broadcast
from bench.report import Figure, Report


def test_chart_has_proportional_bars_for_first_broadcast() -> None:
    figures = [
        Figure("6 bytes to 1 host: slow", 9, "s (8 to 10)"),
        Figure("8 hosts at 100 Mbit/s: slow", 180, "s (179 to 181)"),
        Figure("8 hosts at 100 Mbit/s: fast & small", 22.5, "s (22 to 23)"),
        Figure("8 hosts at 100 Mbit/s: speedup", 8, "times"),
        Figure("4 hosts at 100 Mbit/s: slow", 45, "s (44 to 46)"),
    ]
    title, times_s = parse_broadcast(Report(figures).to_markdown())
    assert (title, times_s) == ("8 hosts at 100 Mbit/s", {"slow": 180, "fast & small": 22.5})

    image = ElementTree.fromstring(draw_chart(title, times_s))
    _background, fast, slow = (int(bar.attrib["width"]) for bar in image.findall("{*}rect"))
    assert round(slow / fast) == 8
