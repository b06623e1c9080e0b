"""Single requests to simulated nodes."""

from collections.abc import Mapping
from typing import cast

from kvbus.sim.world import World


def ask(world: World, near: str, op: str, **fields: object) -> Mapping[str, object]:
    """Return a node's reply to one request, or an empty mapping if the node does not reply within 10 s."""
    answers: list[Mapping[str, object] | None] = []
    client = world.open_plain_client(near)
    world.timeline.run(1)
    client.ask({"op": op, "deadline_ms": 3000, **fields}, answers.append, patience=10)
    world.timeline.run(11, until=lambda: bool(answers))
    return answers[0] or {}


def refusal(reply: Mapping[str, object]) -> tuple[str, str]:
    error = cast("dict[str, str]", reply["error"])
    return error["code"], error["message"]


def order(world: World, near: str, op: str, **fields: object) -> None:
    assert (reply := ask(world, near, f"admin.{op}", **fields))["ok"], reply


def concurrently(world, *requests):
    """Send each (node, fields) request on its own connection at the same moment, and return the replies."""
    clients, replies = [world.open_plain_client(node) for node, _ in requests], {}
    world.timeline.run(1)
    for index, (client, (_, fields)) in enumerate(zip(clients, requests, strict=True)):
        client.ask(fields, lambda reply, index=index: replies.update({index: reply}), patience=10)
    world.timeline.run(11, until=lambda: len(replies) == len(requests))
    return [replies[index] for index in range(len(requests))]
