"""A request parser whose requests a test answers manually."""

from typing import Any

from kvbus.core.flow_control.per_key_wait_queue import PerKeyWaitQueue
from kvbus.core.metrics import Metrics
from kvbus.core.request import Call, ClientOrigin, RequestColumns
from kvbus.core.tick import Effects, Tick
from kvbus.plugins import mode_plugin
from kvbus.ports.mode import Limits
from kvbus.wire.cbor import dumps
from kvbus.wire.client_requests import RequestParser, ServedKeyspace

SERVED = {name: ServedKeyspace("ap", "ctx", mode_plugin("ap").operations) for name in ("default", "ledger")}


class ManualReplies:
    """A request parser whose requests the test answers manually. A request's id is its number."""

    def __init__(self, most: int = 100) -> None:
        self.metrics = Metrics()
        self.held = PerKeyWaitQueue(most, self.metrics)
        self.request_parser = RequestParser(SERVED, Limits(), self.held)
        self.now = 0.0
        self.calls: dict[object, Call] = {}
        self.refused: list[tuple[object, str]] = []

    def send(self, *requests: dict[str, Any], client: bytes = b"client") -> list[RequestColumns]:
        """Submit requests and return the operations that start immediately."""
        for fields in requests:
            self.request_parser.add(ClientOrigin(client, False), dumps(fields))
        tick = Tick(self.now, 0)
        self.refused += [(call.id, call.error.code) for call in self.request_parser.drain_into(tick) if call.error]
        return self.began(tick.requests)

    def answer(self, *ids: int) -> list[RequestColumns]:
        """Complete requests and return the operations that start as a result."""
        return self.began(self.held.release([self.calls.pop(number) for number in ids], self.now))

    def began(self, found: list[RequestColumns]) -> list[RequestColumns]:
        self.calls |= {call.id: call for columns in found for call in columns.calls}
        self.held.expire(self.now, Effects())
        return found
