"""The local AP replica, which stores records and answers coordinators."""
