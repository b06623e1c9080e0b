"""Per-key ordering of a client's operations, and detection of duplicate forwarded requests."""
