"""Commands that report the health of a cluster."""
