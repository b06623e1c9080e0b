"""Backup and restore: the procedures, the format of backups, the repository and its stores.

The procedures perform no I/O. They yield steps (:mod:`kvbus.backup.steps`), which a driver performs.
"""
