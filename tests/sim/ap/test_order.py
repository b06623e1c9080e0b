"""The pipelined operations of one client take effect on each key in the order in which they were sent."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from kvbus.client.api.operation import Operation
from kvbus.client.api.options import NO_OPTIONS, RequestParams
from kvbus.client.replies import GetReply
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError
from kvbus.plugins import mode_plugin
from tests.sim.support.bench import Bench
from tests.sim.support.worlds import settled_world

KEYS = [b"a", b"b"]
NODES = 5
Request = dict[str, Any]


def some_request(mode: str, rng: Random, number: int) -> Request:
    key, value = rng.choice(KEYS), b"%d" % number
    kinds: list[Callable[[], Request]] = [
        lambda: {"op": "put", "key": key, "value": value},
        lambda: {"op": "put", "key": key, "value": value, "ttl_ms": 600_000},
        lambda: {"op": "delete", "key": key},
        lambda: {"op": "get", "key": key},
        lambda: {"op": "get", "key": key, "receipt": True},
        lambda: {"op": "mput", "keys": [key, *KEYS, key], "values": [b"", value, value, value + b"!"]},
        lambda: {"op": "mget", "keys": KEYS},
    ]
    if mode == "cp":
        kinds.append(lambda: {"op": "cas", "key": key, "value": value, "rev": 0})
    return rng.choice(kinds)()


class Register:
    """A model of the values that a key can have after a sequence of operations."""

    def __init__(self) -> None:
        self.value: bytes | None = None
        # The values of writes that timed out. These writes can take effect at any time.
        self.unknown: list[bytes | None] = []

    def wrote(self, value: bytes | None, error: Any) -> None:
        if error is None:
            self.value = value
        elif not error["definite"]:
            self.unknown.append(value)

    def check(self, values: list[bytes]) -> None:
        assert (values[0] if values else None) in [self.value, *self.unknown]
        assert len(values) <= 1 + len(self.unknown)


def judge(requests: list[Request], replies: list[Request]) -> int:
    """Replay the requests in order, and return the number of gets that had exactly one permitted result."""
    held, exact = {key: Register() for key in KEYS}, 0
    for asked, reply in zip(requests, replies, strict=True):
        error, op = reply.get("error"), asked["op"]
        errors = dict(reply.get("errors", [])) if reply["ok"] else dict.fromkeys(range(4), error)
        if op == "mput":
            for index, (key, value) in enumerate(zip(asked["keys"], asked["values"], strict=True)):
                held[key].wrote(value, errors.get(index))
        elif op in ("get", "mget") and reply["ok"]:
            found = zip(KEYS, reply["values"], strict=True) if op == "mget" else [(asked["key"], reply["values"])]
            for index, (key, values) in enumerate(found):
                if index not in errors:
                    held[key].check(values)
                    exact += not held[key].unknown
        elif op == "cas":
            register = held[asked["key"]]
            if not register.unknown and (reply["ok"] or reply["error"]["code"] == "conflict"):
                assert reply["ok"] is (register.value is None)
            register.wrote(asked["value"], error)
        elif op in ("put", "delete"):
            held[asked["key"]].wrote(asked.get("value"), error)
    return exact


def sent_without_waiting(world: Bench, node: int, requests: list[Request], trouble: Callable[[], object]) -> int:
    ids: list[int] = []
    for begin in range(0, len(requests), 4):
        if begin == len(requests) // 2:
            trouble()
        ids += world.send_together(node, requests[begin : begin + 4], b"client")
        world.time.run(0.0002)
    world.time.run(10)
    return judge(requests, [world.replies[number] for number in ids])


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("seed", range(6))
def test_pipelined_requests_behave_like_sequential_requests(mode: str, seed: int) -> None:
    world, rng = Bench(NODES, seed=seed, plugin=mode_plugin(mode)), Random(seed)
    world.time.run(5)
    requests = [some_request(mode, rng, number) for number in range(120)]
    assert sent_without_waiting(world, seed % NODES, requests, lambda: None) > 40


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("asked", [["ab"], ["abc", "b"], ["ab", "ba", "bab"]])
def test_held_batches_return_the_values_of_their_own_keys(mode: str, asked: list[str]) -> None:
    world = Bench(plugin=mode_plugin(mode))
    world.time.run(5)
    requests: list[Request] = [{"op": "mput", "keys": [b"b", b"a"], "values": [b"of b", b"of a"]}]
    requests += [{"op": "mget", "keys": [key.encode() for key in keys]} for keys in asked]
    _, *ids = world.send_together(0, requests, b"client")
    world.time.run(10)
    values = {"a": [b"of a"], "b": [b"of b"], "c": []}
    found = [world.replies[number]["values"] for number in ids]
    assert found == [[values[key] for key in keys] for keys in asked]


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_stopping_node_rejects_held_operations_once_and_promptly(mode: str) -> None:
    world = Bench(plugin=mode_plugin(mode))
    world.time.run(5)
    batch = {"op": "mput", "keys": [b"a", b"b"], "values": [b"2", b"2"]}
    begun, divided = world.send_together(0, [{"op": "put", "key": b"a", "value": b"1"}, batch], b"client")
    world.time.run(0.00015)
    world.nodes[0].stopping = True
    late = world.send_together(
        0, [batch, {"op": "put", "key": b"a", "value": b"3"}, {"op": "get", "key": b"a"}], b"client"
    )
    world.time.run(1)
    assert world.replies[begun]["ok"]
    assert [(index, error["code"]) for index, error in world.replies[divided]["errors"]] == [(0, "shutting_down")]
    assert [index for index, _ in world.replies[late[0]]["errors"]] == [0, 1]
    assert [world.replies[number]["error"]["code"] for number in late[1:]] == ["shutting_down"] * 2


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("seed", range(10))
def test_order_holds_when_an_owner_or_leader_crashes(mode: str, seed: int) -> None:
    world, rng = Bench(NODES, seed=seed, plugin=mode_plugin(mode)), Random(seed)
    world.time.run(5)
    asked = next(node for node in range(NODES) if node != world.first_owner(b"a"))
    requests = [some_request(mode, rng, number) for number in range(120)]
    assert sent_without_waiting(world, asked, requests, lambda: world.crash(world.first_owner(b"a"))) > 0


@pytest.mark.parametrize("mode", ["ap", "cp"])
@pytest.mark.parametrize("seed", range(6))
def test_python_client_keeps_order_while_nodes_stop_crash_and_restart(mode: str, seed: int) -> None:
    world = settled_world(3, seed=seed, keyspaces={"default": Keyspace(name="default", mode=mode, n=3, r=2, w=2)})
    shell, rng = world.open_shell(*world.names, routing="topology"), Random(seed)
    world.timeline.run(1)
    trouble = {50: world.stop, 120: world.start, 160: world.kill, 240: world.start}
    victim, terms = rng.choice(world.names), RequestParams("default", 5000, NO_OPTIONS)
    short_lived = RequestParams("default", 5000, (("ttl_ms", 600_000),))
    operations: list[Operation] = []
    for number in range(300):
        if number in trouble:
            trouble[number](victim)
        kind = rng.choice(["put", "put", "get", "delete"])
        value = b"%d" % number if kind == "put" else None
        asked = rng.choice([terms, short_lived]) if kind == "put" else terms
        operations.append(Operation(kind, asked, rng.choice(KEYS), value))
        shell.submit(operations[-1])
        world.timeline.run(rng.choice([0.0, 0.0, 0.001, 0.05]))
    world.timeline.run(10)
    held, exact = {key: Register() for key in KEYS}, 0
    for operation in operations:
        assert operation.outcome is not None
        assert operation.key is not None
        register, outcome = held[operation.key], operation.outcome
        if isinstance(outcome, GetReply):
            register.check(outcome.values)
            exact += not register.unknown
        elif operation.kind != "get":
            register.wrote(
                operation.value, {"definite": outcome.definite} if isinstance(outcome, ClientError) else None
            )
    assert exact > 20
