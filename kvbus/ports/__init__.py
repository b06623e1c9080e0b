"""The interfaces that a node depends on, as Protocols. Each file defines one interface, which is called a *port*."""
