"""The documentation as a site: `make docs` writes it to `build/docs`."""

project = "gossipcache"
extensions = ["myst_parser"]
html_theme = "furo"
html_title = "gossipcache"
exclude_patterns = ["_templates"]
myst_heading_anchors = 3
# Files of the source that pages link to are no part of the site.
suppress_warnings = ["myst.xref_missing"]
