"""Invariants that a run checks in addition to its recorded history."""
