"""The liveness theme: one member fails permanently or repeatedly, and the others must keep serving and replace it.

Source: docs/internals/simulation.md, "Liveness".
"""
