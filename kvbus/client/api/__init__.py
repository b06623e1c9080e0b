"""The logic of the client's operations, which the sync and async clients share."""
