"""Read-only tools for inspecting and verifying the engine's files."""
