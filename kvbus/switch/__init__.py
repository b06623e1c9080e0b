"""The procedure that switches a keyspace to another mode while the keyspace serves requests."""
