"""The node's part of backups and restores: it serves the records of engine snapshots, and adopts disk images."""
