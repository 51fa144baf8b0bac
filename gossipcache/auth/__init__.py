"""Cluster authentication: certificates, invite tokens and authorization.

Start with `trust`, which issues certificates and decides which nodes are authorized. `invites`
encodes the tokens that nodes join with, and `credentials` stores what they receive in return.
"""
