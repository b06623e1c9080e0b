"""Sends the requests of one keyspace to random nodes, over one connection per node."""

from collections.abc import Sequence
from random import Random
from typing import cast

from kvbus.sim.plain_client import Fields, PlainClient, Then
from kvbus.sim.world import World
from kvbus.testing.history import Outcome
from kvbus.torture.workloads.registers import CLIENT_TIMEOUT_SECONDS, DEADLINE_MS


class Session:
    """The client side of one keyspace."""

    def __init__(self, world: World, clients: dict[str, PlainClient], rng: Random, keyspace: str, mode: str) -> None:
        """Create a session. All sessions of a run share the connections in ``clients``."""
        self._world, self._clients, self._rng = world, clients, rng
        self.keyspace, self.mode = keyspace, mode

    @property
    def now(self) -> float:
        """The virtual time in seconds."""
        return self._world.timeline.now

    def choose_node(self) -> str:
        """Return a random node, which may be down or may have left the cluster."""
        return self._rng.choice(self._world.names)

    def choose_member(self) -> str:
        return self._rng.choice(self._world.members())

    def connection(self, node: str) -> PlainClient:
        """Return the connection to a node, and open it on first use."""
        if node not in self._clients:
            self._clients[node] = self._world.open_plain_client(node)
        return self._clients[node]

    def send(self, node: str, fields: Fields, callback: Then) -> None:
        """Send one request. ``callback`` receives the reply, or None if no reply arrives."""
        request = {**fields, "ks": self.keyspace, "deadline_ms": DEADLINE_MS}
        self.connection(node).ask(request, callback, patience=CLIENT_TIMEOUT_SECONDS)

    def send_batch(self, node: str, fields: Fields, callbacks: Sequence[Then]) -> None:
        """Send an ``mget`` or ``mput``. Each function in ``callbacks`` receives the reply for one key."""

        def on_reply(reply: Fields | None) -> None:
            is_ok = reply is not None and reply["ok"] is True
            errors = dict(cast("list[tuple[int, object]]", reply["errors"])) if reply and is_ok else {}
            for index, callback in enumerate(callbacks):
                if reply is None or not is_ok:
                    callback(reply)
                elif index in errors:
                    callback({"ok": False, "error": errors[index]})
                else:
                    values = cast("list[object] | None", reply.get("values"))
                    callback({"ok": True, "values": values and values[index]})

        self.send(node, fields, on_reply)


def outcome_of(reply: Fields | None) -> tuple[Outcome, str | None]:
    """Return the outcome of a request and the error code of its reply."""
    if reply is None:
        return "unknown", None
    if reply["ok"] is True:
        return "ok", None
    error = cast("Fields", reply["error"])
    return "failed" if error["definite"] is True else "unknown", cast("str", error["code"])


def new_keyspace(name: str, mode: object) -> dict[str, object]:
    """Return the fields that add a keyspace in any layout. Its quorums need not overlap."""
    return {"name": name, "mode": mode, **({"r": 2, "w": 2} if mode == "ap" else {})}
