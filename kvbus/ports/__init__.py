"""The interfaces that a node depends on, as Protocols. Each file defines one port."""
