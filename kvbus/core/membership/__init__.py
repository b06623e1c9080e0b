"""What a node knows about its peers: gossip, failure detection, readiness and supported features."""
