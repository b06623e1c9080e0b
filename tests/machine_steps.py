"""Helpers that drive the client state machine with scripted replies, without sockets or a clock."""

from collections.abc import Sequence

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.machine.handshake import HELLO_ID
from kvbus.client.machine.node_selection import LinkState
from kvbus.client.machine.state_machine import ClientMachine, Send
from kvbus.core.operations import AWAIT_LINKS, AWAIT_STOP
from kvbus.core.placement.ring import key_hash
from kvbus.errors import ClientError
from kvbus.wire.cbor import decode_map, dumps

A, B, C = "tcp://a:1", "tcp://b:1", "tcp://c:1"
NODES = (A, B, C)


class QuietMachine(ClientMachine):
    """A machine whose ``flush`` omits the standing requests for a node's stop and for its links.

    It does not wait for the nodes' first reports.
    """

    def __init__(self, *arguments, **options) -> None:
        super().__init__(*arguments, **options)
        self.links.is_new = False

    def flush(self, now: float) -> list[Send]:
        return [send for send in super().flush(now) if body(send)["op"] not in (AWAIT_STOP, AWAIT_LINKS)]


def put(key: bytes, value: bytes = b"v", ctx: bytes | None = None, deadline_ms: int = 5000) -> Operation:
    return Operation("put", RequestParams("default", deadline_ms, NO_OPTIONS), key, value, ctx)


def get(key: bytes, deadline_ms: int = 5000) -> Operation:
    return Operation("get", RequestParams("default", deadline_ms, NO_OPTIONS), key)


def body(send: Send) -> dict[str, object]:
    """Decode the body of a frame."""
    return decode_map(send.body)


def answer(machine: ClientMachine, send: Send, **fields: object) -> None:
    """Deliver a successful reply to a frame."""
    machine.received(send.address, dumps({"id": send.request_id, "ok": True, **fields}), 0.0)


def refuse(machine: ClientMachine, send: Send, error: ClientError, now: float = 0.0) -> None:
    """Deliver an error reply to a frame."""
    details = {"code": error.code, "message": error.message, "definite": error.definite, **error.details}
    machine.received(send.address, dumps({"id": send.request_id, "ok": False, "error": details}), now)


def topology(owners: Sequence[Sequence[int]], nodes: Sequence[str] = NODES) -> dict[str, object]:
    """Return the fields of a reply to a ``topology`` request."""
    return {
        "epoch": 1,
        "hash": "mmh3_x64_128",
        "partitions": len(owners),
        "nodes": [{"name": address, "client": address} for address in nodes],
        "owners": [list(row) for row in owners],
    }


def up(machine: ClientMachine, *addresses: str) -> None:
    """Connect the machine to ``addresses`` and complete each handshake."""
    for address in addresses:
        machine.link_changed(address, LinkState.CONNECTED, 0.0)
        greeted(machine, address, node=address)


def greeted(machine: ClientMachine, address: str, **overrides: object) -> None:
    """Reply to the hello request of a new connection."""
    reply = {"id": HELLO_ID, "ok": True, "limits": {"batch_keys": 1024}, **overrides}
    machine.received(address, dumps(reply), 0.0)


def introduced(
    owners: Sequence[Sequence[int]] = ((0, 1, 2),), *, packing: bool = True, node_offset: int = 0
) -> ClientMachine:
    """Return a machine that has the topology and is connected to all nodes."""
    machine = QuietMachine([A], packing=packing, node_offset=node_offset)
    up(machine, A)
    for send in machine.flush(0.0):
        answer(machine, send, **topology(owners))
    up(machine, *NODES)
    return machine


def direct(*addresses: str) -> ClientMachine:
    """Return a machine that uses direct routing and is connected to all nodes."""
    machine = QuietMachine(addresses, routing="direct")
    up(machine, *addresses)
    return machine


def sent(machine: ClientMachine, *operations: Operation, now: float = 0.0) -> list[Send]:
    """Submit operations and return the frames that the machine sends."""
    for operation in operations:
        machine.submit(operation)
    return machine.flush(now)


def failure(operation: Operation) -> ClientError:
    """Return the error of a failed operation."""
    assert isinstance(operation.outcome, ClientError)
    return operation.outcome


def keys_of(partition: int, partitions: int, count: int) -> list[bytes]:
    """Return up to ``count`` keys that belong to ``partition``."""
    shift = 64 - (partitions.bit_length() - 1)
    names = (b"key-%d" % number for number in range(10_000))
    return [name for name in names if key_hash("default", name) >> shift == partition][:count]
