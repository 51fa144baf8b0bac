"""The handlers of the control API. Start with `routes`, which has one for each request type.

A handler takes an `ApiCall` and its request. It returns the result to send as JSON, or None if it
has sent the response itself.

The handlers are in `administration`, `tasks`, `imports`, `exports` and `reads`. They share
`request_body` and `progress_stream`.
"""
