"""The records from which an operator finds slow requests and hot keys."""
