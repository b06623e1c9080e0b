"""Commands that set up a cluster and change its members and keyspaces."""
