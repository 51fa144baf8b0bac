"""A Hugging Face Hub that serves imported directories and mirrors another Hub.

Start with `api`, the HTTP endpoints. `urls` parses their paths, and `documents` builds their
responses from the data model in `commits`. `resolver` chooses between an imported directory and the
upstream. `mirror` decides which revisions to trust and who may read them, and caches what
`upstream` fetches from the real Hub. `forwarding` passes on what only that Hub can answer.
"""
