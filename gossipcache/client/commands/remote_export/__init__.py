"""`export --hosts`: the `command` logs in to members, and each `member` runs an ordinary export.

That export has the rights of the user who logs in, so nodes still write no files.
"""
