"""Which refusals mean another try, where and when."""

from __future__ import annotations

from collections.abc import Callable

from kvbus.client.api.operation import Operation
from kvbus.client.machine.node_selection import NodeConnections
from kvbus.client.replies import retry_after_ms
from kvbus.core.authorization import WITHDRAWN
from kvbus.errors import BadRequest, ClientError, NoQuorum, Overloaded, ShuttingDown, StaleEpoch, TooLarge

MAX_TRIES = 4
SHUN_SECONDS = 1.0
A_MOMENT_SECONDS = 0.025
_TO_CONNECT_SECONDS = 0.2
"""Before the last try: the time to learn of other nodes, and to connect to them."""


class Retries:
    """Judges errors that say that nothing was applied. ``is_direct``: all goes to one node; nobody else is asked."""

    def __init__(self, links: NodeConnections, ask_for_topology: Callable[[], object], *, is_direct: bool) -> None:
        self._links = links
        self._ask_for_topology = ask_for_topology
        self._is_direct = is_direct

    def goes_again(self, operation: Operation, error: ClientError, address: str, crowded: bool, now: float) -> bool:
        """Say whether a failed operation is to be sent again, once it is ``due``. ``crowded``: alone it might work."""
        operation.due = now
        if not error.definite:
            return False
        if crowded and isinstance(error, BadRequest | TooLarge):
            # A neighbour's fault refuses a whole batch, and a long reply leaves no room for the last ones.
            operation.alone = True
            return True
        if isinstance(error, Overloaded):
            operation.due += retry_after_ms(error) * 0.001
            self._links.shun(address, operation.due)
        elif isinstance(error, ShuttingDown):
            self._links.shun(address, now + SHUN_SECONDS)
            # It may have left for good, and be the only one that is known here so far.
            self._ask_for_topology()
            if operation.tries == MAX_TRIES - 2:
                operation.due += _TO_CONNECT_SECONDS
        elif isinstance(error, StaleEpoch):
            self._links.shun(address, now + A_MOMENT_SECONDS)
            self._ask_for_topology()
        elif isinstance(error, NoQuorum) and not self._is_direct and not operation.tries:
            # What one node cannot reach another one may, best in another data centre.
            self._links.shun_near(address, now + A_MOMENT_SECONDS)
        elif error.details.get("cause") == WITHDRAWN:
            self._links.renew()
        else:
            return False
        operation.tries += 1
        return operation.tries < MAX_TRIES and operation.due < operation.deadline
