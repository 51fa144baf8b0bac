"""The wire protocol: encoding, signatures, signed statements and message schemas.

Start with `codec` and `signing`. `manifest` and `policy` define the signed statements, and
`messages` defines what nodes send to each other. The protocol reference is generated from the
docstrings of those three. Nothing in this package performs I/O.
"""
