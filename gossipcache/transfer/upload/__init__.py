"""Serve pieces to other nodes.

Start with `server`, which accepts piece channels and runs a `channel.UploadSession` for each. Two
sans-I/O modules hold the policy: `slots` decides which child is served next, and `super_seeding`
decides which pieces a seed suggests to each child.
"""
