"""Rebalancing of CP keyspaces, which moves a Raft replica from a source to a target node."""
