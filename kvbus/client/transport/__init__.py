"""The client's ZeroMQ sockets and credentials."""
