"""The faults that start nodes from disk images beside their originals, or in place of all of them."""
