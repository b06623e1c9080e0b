"""The logic of ``kvbus backup`` and the format of backups. This package performs no I/O."""
