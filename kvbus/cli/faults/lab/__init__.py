"""``kvbus lab``: a cluster with one Linux network namespace per node, for testing real network partitions."""
