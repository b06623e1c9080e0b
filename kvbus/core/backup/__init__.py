"""The vocabulary of backups that nodes, modes and commands share."""
