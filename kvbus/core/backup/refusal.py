"""Recognises the error with which a node refuses a request for a key that a restore has fenced."""

from kvbus.errors import NoQuorum

RESTORING = "restoring"
"""The ``cause`` of that error."""


def is_restoring(outcome: object) -> bool:
    return isinstance(outcome, NoQuorum) and outcome.details.get("cause") == RESTORING
