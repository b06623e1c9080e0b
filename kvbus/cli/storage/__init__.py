"""Commands that maintain, inspect and verify the storage of a node."""
