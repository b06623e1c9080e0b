"""A raw ZeroMQ and CBOR client, which can send anything that a foreign client or an attacker could."""

from collections.abc import Sequence
from itertools import count
from time import monotonic
from types import TracebackType
from typing import Self, cast

import zmq
from cbor2 import dumps, loads

from kvbus.client.transport.credentials import Credentials

Reply = dict[str, object]

_context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()


class WireSocket:
    """One DEALER or REQ socket. High-water marks are disabled so that this side drops no message."""

    def __init__(self, address, *, kind=zmq.DEALER, routing_id=None, heartbeat_timeout_ms=500):
        self.socket = _context.socket(kind)
        for option, value in ((zmq.LINGER, 0), (zmq.SNDHWM, 0), (zmq.RCVHWM, 0), (zmq.HEARTBEAT_IVL, 500)):
            self.socket.setsockopt(option, value)
        self.socket.setsockopt(zmq.HEARTBEAT_TIMEOUT, heartbeat_timeout_ms)
        if routing_id is not None:
            self.socket.setsockopt(zmq.ROUTING_ID, routing_id)
        Credentials(None).apply_to(self.socket)
        self.socket.connect(address)
        self._ids = count(1)

    def send(self, **fields: object) -> object:
        """Send a request and return its id, which defaults to the next sequence number."""
        fields.setdefault("id", next(self._ids))
        self.socket.send(dumps(fields))
        return fields["id"]

    def send_frames(self, frames: Sequence[bytes]) -> None:
        """Send arbitrary frames as one message."""
        self.socket.send_multipart(frames)

    def receive(self, timeout_seconds: float = 10.0) -> Reply:
        """Return the next reply, which must be a single frame that contains a map."""
        frames = self.receive_frames(timeout_seconds)
        assert len(frames) == 1, f"a reply of {len(frames)} frames"
        reply: object = loads(frames[0])
        assert isinstance(reply, dict)
        return cast("Reply", reply)

    def receive_frames(self, timeout_seconds: float = 10.0) -> list[bytes]:
        """Return the next message's frames."""
        assert self.socket.poll(int(timeout_seconds * 1000)), f"no reply within {timeout_seconds} s"
        return self.socket.recv_multipart()

    def is_silent(self, timeout_seconds: float) -> bool:
        """Return whether nothing arrives within the timeout."""
        return not self.socket.poll(int(timeout_seconds * 1000))

    def ask(self, **fields: object) -> Reply:
        """Send a request and return its reply. Replies to other requests are discarded."""
        request_id = self.send(**fields)
        give_up = monotonic() + 15
        while True:
            reply = self.receive(give_up - monotonic())
            if reply.get("id") == request_id:
                return reply

    def code(self, **fields: object) -> str:
        """Send a request and return "ok" or the error code."""
        return code_of(self.ask(**fields))

    def close(self) -> None:
        self.socket.close(0)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


def code_of(reply: Reply) -> str:
    """Return "ok" or the error's code of a well-formed reply."""
    if reply["ok"] is True:
        return "ok"
    assert reply["ok"] is False
    error = cast("dict[str, object]", reply["error"])
    assert isinstance(error["message"], str)
    assert isinstance(error["definite"], bool)
    return cast("str", error["code"])
