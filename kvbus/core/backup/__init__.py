"""The side of backups that runs on a node: pinned snapshots, and the pages that are read from them."""
