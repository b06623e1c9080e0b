"""``kvbus top``: a cluster's nodes in the terminal, as they are now."""
