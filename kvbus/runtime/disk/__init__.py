"""File access for a node: fsync, directory locking, and reads that share a limited number of file descriptors."""
