"""Fault injection on peer links: rules for frames, and descriptions of network partitions."""
