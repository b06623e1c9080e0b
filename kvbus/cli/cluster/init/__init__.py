"""``kvbus init``: generate the files for a cluster that runs on several machines."""
