"""The protocols between members: membership changes, gossip, readiness, supported features and the cluster time."""
