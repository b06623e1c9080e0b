"""Integrations with other projects: cache backends for web frameworks, and tracing."""
