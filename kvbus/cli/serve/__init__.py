"""Commands that serve a cluster to other programs."""
