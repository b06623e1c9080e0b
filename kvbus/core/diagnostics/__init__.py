"""The records that reveal slow requests, slow nodes and hot keys."""
