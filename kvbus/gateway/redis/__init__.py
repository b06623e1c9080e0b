"""The Redis protocol of the gateway."""
