"""The storage budget, which decides how fast bytes may enter the storage engines.

While an engine is behind with its flushes or compactions, the budget is a rate that falls as the backlog grows. The
node's clients and its incoming transfers share that rate equally. Nothing else waits for it, so reads are not delayed.
"""

from collections import deque
from collections.abc import Hashable

from kvbus.core.tick import Effects
from kvbus.core.types import NodeIndex

_BYTES_PER_REST = 64 << 10
"""The rate is this many bytes for each ``Engine.rest_seconds``."""
_FREE_BYTES = 4096
"""A writer may exceed its share by this much, so that a few small writes never wait."""
_LARGE_BYTES = 2 << 20
"""Larger writes take turns. Each writer may start one write on credit, and several of these would fill the memory."""
POLL_SECONDS = 0.01
"""The interval at which waiting writers check the budget again."""
_MAX_ACK_DELAY_SECONDS = 2.0
"""This is well below the time after which a sender abandons its transfer."""
_TRANSFERS = "transfers"
STUCK_FLUSH_SECONDS = 30
"""An engine that completes no flush for this long cannot flush. The alert KvbusCannotFlush has the same threshold."""


class StorageBudget:
    """A fair share of bytes per second for each *writer*, which is a flow of client requests or all transfers together.

    A write is charged when it starts. Its writer waits until its share has paid off that debt. Every transfer waits for
    a message from its receiver before it continues, so the receiver enforces the budget by delaying that message.

    Attributes:
        bytes_per_second: The rate, or 0 if it is unlimited.
        delayed: The acknowledgements of transfers that have not been sent, in the order of their arrival.
    """

    def __init__(self) -> None:
        self.bytes_per_second = 0.0
        self.delayed: deque[tuple[float, NodeIndex, bytes]] = deque()
        self._debt_bytes: dict[Hashable, float] = {}
        self._paid_at = 0.0

    def update(self, rest_seconds: float, now: float) -> None:
        """Set the rate from an engine's ``rest_seconds``."""
        self._pay_debts(now)
        self.bytes_per_second = rest_seconds and _BYTES_PER_REST / rest_seconds
        if not rest_seconds:
            self._debt_bytes = {}

    def try_write(self, writer: Hashable, size_bytes: int, now: float) -> bool:
        """Charge a client's write, or return False if its writer must wait. The rate must be limited."""
        self._pay_debts(now)
        debt = self._debt_bytes.get(writer, 0.0)
        if self._wait_seconds(debt) > 0 or (size_bytes > _LARGE_BYTES and self._has_large_debt()):
            return False
        self._debt_bytes[writer] = debt + size_bytes
        return True

    def charge(self, size_bytes: int, now: float) -> float:
        """Charge the data that a transfer has delivered, and return the time at which its sender may continue."""
        if size_bytes < _FREE_BYTES or not self.bytes_per_second:
            return now
        self._pay_debts(now)
        debt = self._debt_bytes[_TRANSFERS] = self._debt_bytes.get(_TRANSFERS, 0.0) + size_bytes
        return now + min(max(self._wait_seconds(debt), 0.0), _MAX_ACK_DELAY_SECONDS)

    def acknowledge(self, peer: NodeIndex, frame: bytes, size_bytes: int, now: float, out: Effects) -> None:
        """Send the acknowledgement ``frame`` for ``size_bytes`` of a transfer when ``peer`` may continue."""
        if (due_at := self.charge(size_bytes, now)) > now:
            self.delayed.append((due_at, peer, frame))
        else:
            out.send_peer(peer, frame)

    def send_due(self, now: float, out: Effects) -> None:
        """Send the delayed acknowledgements that are due, and request a step for the next one."""
        while self.delayed and (self.delayed[0][0] <= now or not self.bytes_per_second):
            out.send_peer(*self.delayed.popleft()[1:])
        if self.delayed:
            out.wake(self.delayed[0][0])

    def _has_large_debt(self) -> bool:
        return any(debt > _LARGE_BYTES for writer, debt in self._debt_bytes.items() if writer != _TRANSFERS)

    def _pay_debts(self, now: float) -> None:
        if now >= self._paid_at + POLL_SECONDS:
            paid, self._paid_at = (now - self._paid_at) * self._share(), now
            self._debt_bytes = {writer: debt - paid for writer, debt in self._debt_bytes.items() if debt > paid}

    def _share(self) -> float:
        return self.bytes_per_second / max(1, len(self._debt_bytes))

    def _wait_seconds(self, debt_bytes: float) -> float:
        # A writer may run two polls ahead, because it would otherwise lose its share of the time between them.
        return (debt_bytes - _FREE_BYTES) / self._share() - 2 * POLL_SECONDS
