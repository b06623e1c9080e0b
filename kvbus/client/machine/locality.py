"""Detection of the client's local data centres, which are those with the lowest round-trip time.

The round-trip time is measured with the hello. Each data centre is rated by its fastest node, so that one busy node
does not distort the result. A node that seems remote is measured once more with a ping, because it may have been
blocked when the hello arrived.
"""

from collections.abc import Mapping

from kvbus.wire.cbor import dumps

PING_ID = b"distance"
PING_BODY = dumps({"id": PING_ID, "op": "ping"})
_LOCAL_MARGIN_SECONDS = 0.005
"""Data centres whose round-trip time is within this margin of the lowest also count as local."""


class Locality:
    """Tracks the nodes in the local data centres.

    ``local`` holds their addresses. It is empty if all nodes are local or no round-trip time has been measured.
    """

    def __init__(self) -> None:
        self.local: frozenset[str] = frozenset()
        self._seconds: dict[str, float] = {}
        self._dcs: Mapping[str, str] = {}
        # The nodes that only a hello has measured, and the time at which each ping in flight was sent.
        self._unconfirmed: dict[str, None] = {}
        self._pinged_at: dict[str, float] = {}

    def record_round_trip(self, address: str, seconds: float) -> None:
        self._seconds[address] = seconds
        self._unconfirmed[address] = None
        self._recompute()

    def due_pings(self) -> list[str]:
        """Return the nodes that seem remote and have not been measured again."""
        return [address for address in self._unconfirmed if self.local and address not in self.local]

    def record_ping(self, address: str, now: float) -> None:
        del self._unconfirmed[address]
        self._pinged_at[address] = now

    def record_reply(self, address: str, now: float) -> None:
        """Record the reply to a ping. The faster of the two measurements counts."""
        if (sent_at := self._pinged_at.pop(address, None)) is not None:
            self._seconds[address] = min(self._seconds[address], now - sent_at)
            self._recompute()

    def set_data_centres(self, dcs: Mapping[str, str]) -> None:
        self._dcs = dcs
        self._recompute()

    def _recompute(self) -> None:
        fastest: dict[str, float] = {}
        for address, dc in self._dcs.items():
            if (seconds := self._seconds.get(address)) is not None:
                fastest[dc] = min(seconds, fastest.get(dc, seconds))
        lowest = min(fastest.values(), default=0.0)
        chosen = [dc for dc, seconds in fastest.items() if seconds <= lowest + _LOCAL_MARGIN_SECONDS]
        is_all = len(chosen) == len(set(self._dcs.values()))
        self.local = frozenset() if is_all else frozenset(each for each, dc in self._dcs.items() if dc in chosen)
