"""A node's part in switching a keyspace to another mode."""
