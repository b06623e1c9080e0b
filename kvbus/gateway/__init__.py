"""The gateway: a stateless process that serves the Redis protocol and HTTP on top of the client (docs/GATEWAY.md)."""
