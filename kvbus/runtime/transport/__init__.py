"""A node's ZeroMQ sockets for clients, peers and gossip, and the fault injection that tests apply to them."""
