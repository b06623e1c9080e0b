"""The reactions to ``Overloaded`` that the clients, the gateway and the bulk jobs share."""

from kvbus.errors import Overloaded

OVERLOAD_PAUSES_SECONDS = (0.2, 0.5, 1.0, *[2.0] * 30)
"""The pauses of a bulk job whose requests are refused. The job fails after about a minute without progress."""


def is_sustained(outcome: object) -> bool:
    """Return whether ``outcome`` reports that the client's requests arrive faster than a node completes them."""
    return isinstance(outcome, Overloaded) and outcome.details.get("sustained") is True
