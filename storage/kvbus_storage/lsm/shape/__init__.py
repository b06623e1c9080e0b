"""The shape of the LSM tree: the keys at which its tables are split, and the limits for large records."""
