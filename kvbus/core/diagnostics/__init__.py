"""The records that reveal slow requests and hot keys."""
