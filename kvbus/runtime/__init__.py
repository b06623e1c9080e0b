"""The I/O layer that runs a node: the event loop, ZeroMQ, disk access, HTTP and the scheduler."""
