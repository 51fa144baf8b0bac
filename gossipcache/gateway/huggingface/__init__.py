"""A Hugging Face Hub that serves imported directories and mirrors another Hub.

Start with `api`, the HTTP endpoints. `commits` is the data model. `mirror` decides which
revisions to trust and who may read them, and caches what `upstream` fetches from the real Hub.
"""
