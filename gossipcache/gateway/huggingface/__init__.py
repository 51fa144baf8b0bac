"""A Hugging Face Hub that serves uploads and mirrors public repositories.

Start with `api`, the HTTP endpoints. `commits` is the data model. `mirror` caches what `upstream`
fetches from the real Hub, and uses `single_flight` so that the cluster downloads each file once.
"""
