"""A Hugging Face Hub that serves uploads and mirrors another Hub.

Start with `api`, the HTTP endpoints. `commits` is the data model. `mirror` caches what `upstream`
fetches from the real Hub.
"""
