"""A repeatable count of the work per request."""
