"""The commands ``kvbus backup``, ``kvbus backups`` and ``kvbus restore``."""
