"""``kvbus init``: the files of a cluster on machines of its own."""
