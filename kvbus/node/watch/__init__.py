"""The node's side of watch requests."""
