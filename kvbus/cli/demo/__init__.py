"""``kvbus demo``: a guided tour that runs real nodes on this machine, loads data and injects failures."""
