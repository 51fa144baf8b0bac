"""Sphinx configuration, used by `make docs`."""

project = "gossipcache"
extensions = ["myst_parser"]
html_theme = "furo"
html_title = "gossipcache"
exclude_patterns = ["_templates"]
myst_heading_anchors = 3
# Some pages link to source files, which are not part of the site.
suppress_warnings = ["myst.xref_missing"]
