"""A node's view of its peers: gossip, failure detection, readiness and supported features."""
