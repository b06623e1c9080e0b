"""``kvbus top``: a live view of a cluster's nodes in the terminal."""
