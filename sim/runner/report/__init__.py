"""Render a run's event log as a self-contained HTML report.

Start with `document`. `selection` chooses the events to show, `diagram` draws them, and `events`
formats them as text.
"""
