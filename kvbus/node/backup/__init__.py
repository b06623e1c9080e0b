"""The node's part of a backup: it keeps storage engine snapshots open, and serves their records in pages."""
