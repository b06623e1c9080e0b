"""Assembly of a node from its configuration and its data directory, shared by the runtime and the simulator."""
