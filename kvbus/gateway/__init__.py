"""The gateway: a stateless process that serves the Redis protocol and HTTP on top of the client.

Source: docs/guides/gateway.md.
"""
