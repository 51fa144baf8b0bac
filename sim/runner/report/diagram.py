"""Draw a run as an SVG space-time diagram, with one horizontal line per node.

The x unit is one virtual millisecond, so zooming only changes the `viewBox`. The y unit is one
pixel. Labels are HTML elements positioned over the SVG by timestamp.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from html import escape

from sim.cluster.event_log import EventLog, MessageEvent
from sim.faults import AnyFault, fault_kind
from sim.runner.report.events import (
    format_fault,
    format_message,
    format_outcome,
    format_view_change,
)
from sim.runner.report.selection import DiagramSelection
from sim.runner.shrinking.candidates import referenced_nodes

LABEL_LANE_HEIGHT_PX = 18
TOP_MARGIN_PX = 22
_MIN_ROW_PX, _MAX_ROW_PX, _TARGET_HEIGHT_PX = 16, 52, 720
_GOSSIP_KINDS = {"ping", "ack", "nack", "gossip", "indirect ping", "link-ping", "link-pong"}
_PIECE_KINDS = {"piece", "request_piece"}
_FAILURE_KINDS = {"failure", "refusal", "piece_refused", "task_refused"}
_STOP_FAULT_KINDS = {"kill", "power-loss", "leave"}


@dataclass(frozen=True, slots=True)
class DiagramLabel:
    """A text label positioned over the diagram."""

    at_s: float
    y_px: float
    text: str
    kind: str
    end_s: float
    """End time of the labeled event."""


class Diagram:
    """A space-time diagram of the selected events in a run that lasted `ended_s` seconds."""

    def __init__(
        self,
        event_log: EventLog,
        selection: DiagramSelection,
        faults: list[AnyFault],
        violations: list[tuple[float, str]],
        ended_s: float,
    ) -> None:
        self._event_log = event_log
        self._selection = selection
        self._faults = faults
        self._violations = violations
        self._ended_s = ended_s
        rows = max(1, len(selection.nodes))
        self.row_px = max(_MIN_ROW_PX, min(_MAX_ROW_PX, _TARGET_HEIGHT_PX // rows))
        self._first_row_px = TOP_MARGIN_PX + LABEL_LANE_HEIGHT_PX * len(faults) + self.row_px / 2
        self._rows = {
            name: round(self._first_row_px + self.row_px * number, 1)
            for number, name in enumerate(selection.nodes)
        }
        self.height_px = round(self._first_row_px + self.row_px * (rows - 0.5))

    @property
    def rows(self) -> dict[str, float]:
        """The y coordinate of each node's line, in pixels."""
        return self._rows

    def render_shapes(self) -> Iterator[str]:
        """Yield the SVG elements from back to front."""
        yield from self._render_faults()
        yield from self._render_lifelines()
        yield from (self._render_message(message) for message in self._selection.messages)
        yield from self._render_operations()
        yield from self._render_view_changes()
        for at_s, text in self._violations:
            yield _svg_path(
                "wrong", f"M{_format_ms(at_s)},0V{self.height_px}", f"{at_s:.3f} s: {text}"
            )

    def labels(self) -> Iterator[DiagramLabel]:
        """Yield labels for the first violation, the faults and the client operations."""
        for at_s, text in self._violations[:1]:
            yield DiagramLabel(at_s, 2, text, "wrong", at_s)
        for lane, fault in enumerate(self._faults):
            lane_px = TOP_MARGIN_PX + LABEL_LANE_HEIGHT_PX * lane
            yield DiagramLabel(
                fault.at_s, lane_px, format_fault(fault), "fault", self._fault_end_s(fault)
            )
        for operation in self._event_log.operations:
            if operation.node in self._rows and self.row_px >= _MAX_ROW_PX // 2:
                y_px = self._rows[operation.node] + self.row_px * 0.2
                kind = "verb failed" if operation.failure else "verb"
                text = f"{operation.operation} {operation.cid}"
                yield DiagramLabel(operation.started_s, y_px, text, kind, operation.ended_s)

    def _render_faults(self) -> Iterator[str]:
        for lane, fault in enumerate(self._faults):
            ends_s = self._fault_end_s(fault)
            kind, title = _fault_css_class(fault), f"{fault.at_s:.3f} s: {format_fault(fault)}"
            y_px = TOP_MARGIN_PX + LABEL_LANE_HEIGHT_PX * lane
            names = [f"n{number}" for number in referenced_nodes(fault)]
            rows_px = [self._rows[name] for name in names if name in self._rows]
            if ends_s > fault.at_s:
                yield _svg_rect(
                    f"band {kind}", fault.at_s, ends_s, y_px + 2, LABEL_LANE_HEIGHT_PX - 4, title
                )
                for row in rows_px:
                    top, height = row - self.row_px * 0.45, self.row_px * 0.9
                    yield _svg_rect(f"shade {kind}", fault.at_s, ends_s, top, height, title)
            else:
                lowest = max(rows_px, default=y_px + LABEL_LANE_HEIGHT_PX)
                yield _svg_path(f"drop {kind}", f"M{_format_ms(fault.at_s)},{y_px}V{lowest}", title)
                for row in rows_px:
                    path_data = f"{row - self.row_px * 0.4:.1f}V{row + self.row_px * 0.4:.1f}"
                    yield _svg_path(f"mark {kind}", f"M{_format_ms(fault.at_s)},{path_data}", title)

    def _fault_end_s(self, fault: AnyFault) -> float:
        for_s: float = getattr(fault, "for_s", 0.0)
        return min(self._ended_s, fault.at_s + for_s)

    def _render_lifelines(self) -> Iterator[str]:
        for name, row in self._rows.items():
            started_s: float | None = None
            transitions = [
                (event.at_s, event.is_up)
                for event in self._event_log.processes
                if event.node == name
            ]
            for at_s, is_up in [*transitions, (self._ended_s, False)]:
                if started_s is not None and not is_up:
                    yield _svg_path("life", f"M{_format_ms(started_s)},{row}H{_format_ms(at_s)}")
                started_s = at_s if is_up else None

    def _render_message(self, message: MessageEvent) -> str:
        path_data = (
            f"M{_format_ms(message.sent_s)},{self._rows[message.source]}"
            f"L{_format_ms(message.arrived_s)},{self._rows[message.target]}"
        )
        return _svg_path(
            f"m {_message_css_class(message)}",
            path_data,
            f"{message.sent_s:.4f} s {format_message(message)}",
        )

    def _render_operations(self) -> Iterator[str]:
        for operation in self._event_log.operations:
            if operation.node in self._rows:
                span = f"{operation.started_s:.3f}–{operation.ended_s:.3f} s"
                title = f"{span} {format_outcome(operation)}"
                kind = "verb failed" if operation.failure else "verb"
                y_px, height = self._rows[operation.node] + self.row_px * 0.1, self.row_px * 0.1
                yield _svg_rect(kind, operation.started_s, operation.ended_s, y_px, height, title)

    def _render_view_changes(self) -> Iterator[str]:
        for view in self._selection.views:
            row = self._rows[view.viewer]
            path_data = f"M{_format_ms(view.at_s)},{row - self.row_px * 0.3:.1f}V{row}"
            yield _svg_path(
                f"view {view.state}", path_data, f"{view.at_s:.3f} s: {format_view_change(view)}"
            )


def _message_css_class(message: MessageEvent) -> str:
    if message.kind in _GOSSIP_KINDS:
        return "g q" if message.is_routine else "g"
    if message.kind in _PIECE_KINDS:
        return "p"
    return "c bad" if message.kind in _FAILURE_KINDS else "c"


def _fault_css_class(fault: AnyFault) -> str:
    kind = fault_kind(fault)
    return "ends" if kind in _STOP_FAULT_KINDS else "starts" if kind == "restart" else "other"


def _svg_path(kind: str, path_data: str, title: str = "") -> str:
    return f'<path class="{kind}" d="{path_data}">{_svg_title(title)}</path>'


def _svg_rect(
    kind: str, from_s: float, to_s: float, y_px: float, height_px: float, title: str
) -> str:
    size = f'width="{_format_ms(to_s - from_s)}" height="{height_px:.1f}"'
    position = f'x="{_format_ms(from_s)}" y="{y_px:.1f}"'
    return f'<rect class="{kind}" {position} {size}>{_svg_title(title)}</rect>'


def _svg_title(text: str) -> str:
    return f"<title>{escape(text)}</title>" if text else ""


def _format_ms(seconds: float) -> str:
    return f"{seconds * 1000:.2f}".rstrip("0").rstrip(".")
