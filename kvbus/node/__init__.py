"""One node: its state machine, and its assembly from a configuration and a data directory."""
