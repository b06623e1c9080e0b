"""Queries, counts and indexed writes, compared with MongoDB."""
