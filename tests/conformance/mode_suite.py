"""The conformance suite for modes, which runs complete nodes in a simulated cluster.

A plug-in's tests subclass :class:`ModeSuite` and implement :meth:`ModeSuite.plugin`.
"""

from abc import ABC, abstractmethod
from functools import partial
from random import Random
from typing import Any

import pytest

from kvbus.ports.mode import ModePlugin
from tests.sim.support.bench import Bench, Reply
from tests.sim.support.durability import durable_copies

OPERATIONS = {
    "get": "get",
    "mget": "get",
    "put": "put",
    "mput": "put",
    "delete": "delete",
    "mdelete": "delete",
    "scan": "scan",
}
# The optional fields that the protocol defines for each operation. Each mode declares the fields that it supports.
OPTIONS: dict[str, dict[str, Any]] = {
    "get": {"r": 1, "pr": 1, "cl": "one", "stale": True, "receipt": True, "explain": True},
    "mget": {"r": 1, "pr": 1, "cl": "one", "stale": True, "receipt": True},
    "put": {"w": 1, "pw": 1, "cl": "one", "ttl_ms": 60_000, "ctx": b"", "receipt": True, "rev": 0,
            "session": bytes(16), "seq": 1},
    "mput": {"w": 1, "pw": 1, "cl": "one", "ttl_ms": 60_000, "ctxs": [None], "receipt": True,
             "session": bytes(16), "seq": 1},
    "delete": {"w": 1, "pw": 1, "cl": "one", "ctx": b"", "receipt": True, "rev": 0,
               "session": bytes(16), "seq": 1},
    "mdelete": {"w": 1, "pw": 1, "cl": "one", "ctxs": [None], "receipt": True, "session": bytes(16), "seq": 1},
    "scan": {"r": 1, "pr": 1, "cl": "one", "stale": True, "receipt": True},
}  # fmt: skip
BODIES: dict[str, dict[str, Any]] = {
    "get": {"key": b"k"}, "mget": {"keys": [b"k"]}, "put": {"key": b"k", "value": b"v"},
    "mput": {"keys": [b"k"], "values": [b"v"]}, "delete": {"key": b"k"}, "scan": {}, "mdelete": {"keys": [b"k"]},
}  # fmt: skip


def _count_copies(world: Bench, value: bytes, copies: list[int], reply: Reply) -> None:
    if reply["ok"]:
        copies.append(durable_copies(world, value))


class ModeSuite(ABC):
    """Conformance tests for the mode that :meth:`plugin` returns. The mode must support get, put and delete."""

    @abstractmethod
    def plugin(self) -> ModePlugin:
        """Return the mode under test."""

    def world(self, nodes: int = 3, seed: int = 0) -> Bench:
        """Build a simulated cluster whose only keyspace uses this mode."""
        return Bench(nodes, seed=seed, plugin=self.plugin())

    def ask(self, world: Bench, node: int, op: str, **fields: Any) -> Reply:
        """Send a request to ``node``. If the node does not serve the key, retry at its first owner, as clients do."""
        return self.follow(world, world.ask(node, op, **fields), op=op, **fields)

    def follow(self, world: Bench, reply: Reply, *, op: str, **fields: Any) -> Reply:
        """Retry at the key's first owner if ``reply`` reports that the node does not serve the key."""
        if reply["ok"] or reply["error"]["code"] != "stale_epoch":
            return reply
        assert reply["error"]["definite"]
        return world.ask(world.first_owner(fields["key"]), op, **fields)

    def token(self, world: Bench, reply: Reply) -> dict[str, Any]:
        """Return the reply's version token as a request field for the next write."""
        name = world.nodes[0].modes[self.plugin().name].token_name
        return {name: reply[name]}

    def follow_up(self, world: Bench, node: int, reply: Reply, key: bytes, value: bytes | None) -> Reply:
        """Write ``value`` with the version token of ``reply``, or delete the key if ``value`` is None.

        The request is a ``cas`` if the mode's put or delete does not accept the token.
        """
        token, served = self.token(world, reply), self.plugin().operations
        op = "delete" if value is None else "put"
        if "cas" in served and not token.keys() <= served[op]:
            op = "cas"
        return self.ask(world, node, op, key=key, **token, **({} if value is None else {"value": value}))

    @pytest.mark.parametrize("nodes", [1, 3, 5])
    def test_put_then_get_returns_the_value_at_every_node(self, nodes: int) -> None:
        world = self.world(nodes)
        for number in range(20):
            assert self.ask(world, number % nodes, "put", key=b"%d" % number, value=b"v%d" % number)["ok"]
        for number in range(20):
            assert self.ask(world, (number + 1) % nodes, "get", key=b"%d" % number)["values"] == [b"v%d" % number]

    def test_absent_key_has_no_values(self) -> None:
        reply = self.ask(self.world(), 0, "get", key=b"none")
        assert (reply["ok"], reply["values"]) == (True, [])

    def test_an_empty_value_is_a_value(self) -> None:
        world = self.world()
        self.ask(world, 0, "put", key=b"k", value=b"")
        assert self.ask(world, 1, "get", key=b"k")["values"] == [b""]

    def test_overwrites_with_the_last_token_leave_one_value(self) -> None:
        world = self.world(5)
        reply = self.ask(world, 0, "put", key=b"k", value=b"0")
        for number in range(1, 12):
            value = b"%d" % number
            reply = self.follow_up(world, number % 5, reply, b"k", value)
            assert reply["ok"]
            assert self.ask(world, (number * 2) % 5, "get", key=b"k")["values"] == [value]

    def test_deleted_key_has_no_values_and_can_be_put_again(self) -> None:
        world = self.world(5)
        for round_ in range(3):
            value = b"%d" % round_
            found = self.ask(world, round_, "get", key=b"k")
            put = self.follow_up(world, round_, found, b"k", value)
            assert self.ask(world, 0, "get", key=b"k")["values"] == [value]
            assert self.follow_up(world, 4 - round_, put, b"k", None)["ok"]
            assert self.ask(world, round_, "get", key=b"k")["values"] == []

    def test_each_key_of_a_batch_has_its_own_outcome(self) -> None:
        world = self.world(5)
        keys = [b"%d" % number for number in range(40)]
        put = self._ask_around(world, "mput", keys)
        assert None not in put.values()
        found = self._ask_around(world, "mget", [b"none", *keys[::-1]])
        assert found == {b"none": [], **{key: [key] for key in keys}}

    def _ask_around(self, world: Bench, op: str, keys: list[bytes]) -> dict[bytes, Any]:
        """Send a batch to each node in turn, omitting the keys already served, and return each key's outcome."""
        tokens = world.nodes[0].modes[self.plugin().name].token_name + "s"
        outcomes: dict[bytes, Any] = {}
        for node in world.nodes:
            left = [key for key in keys if key not in outcomes]
            reply = world.ask(node, op, keys=left, **({"values": left} if op == "mput" else {}))
            refused = dict(reply["errors"])
            assert all((error["code"], error["definite"]) == ("stale_epoch", True) for error in refused.values())
            served = reply[tokens if op == "mput" else "values"]
            assert len(reply[tokens]) == len(served) == len(left)
            outcomes |= {key: served[i] for i, key in enumerate(left) if i not in refused}
            if len(outcomes) == len(keys):
                break
        assert outcomes.keys() == dict.fromkeys(keys).keys()
        return outcomes

    def test_requests_in_one_tick_get_separate_replies(self) -> None:
        world = self.world(5)
        puts: list[dict[str, Any]] = [
            {"op": "put", "key": b"%d" % number, "value": b"%d" % number} for number in range(30)
        ]
        gets: list[dict[str, Any]] = [{"op": "get", "key": b"%d" % number} for number in range(30)]
        replies: list[Reply] = []
        for requests in (puts, gets):
            ids = world.send_together(2, requests)
            world.time.run(1)
            replies = [self.follow(world, world.replies[i], **asked) for i, asked in zip(ids, requests, strict=True)]
            assert all(reply["ok"] for reply in replies)
        assert [reply["values"] for reply in replies] == [[b"%d" % number] for number in range(30)]

    def test_pipelined_requests_of_one_client_take_effect_in_order(self) -> None:
        world, key = self.world(5), b"k"
        requests: list[dict[str, Any]] = [
            {"op": "put", "key": key, "value": b"1"}, {"op": "put", "key": key, "value": b"2"},
            {"op": "get", "key": key}, {"op": "delete", "key": key}, {"op": "get", "key": key},
            {"op": "mput", "keys": [key, key], "values": [b"3", b"4"]}, {"op": "get", "key": key},
        ]  # fmt: skip
        ids = world.send_together(world.first_owner(key), requests * 5, b"client")
        world.time.run(5)
        replies = [world.replies[number] for number in ids]
        assert all(reply["ok"] and not reply.get("errors") for reply in replies)
        assert [reply["values"] for reply in replies if "values" in reply] == [[b"2"], [], [b"4"]] * 5

    @pytest.mark.parametrize("op", OPERATIONS)
    def test_unsupported_operations_and_options_are_rejected(self, op: str) -> None:
        served = self.plugin().operations.get(OPERATIONS[op])
        world = self.world()
        if served is None:
            assert world.ask(0, op, **BODIES[op])["error"]["code"] == "unsupported"
            return
        for name, value in OPTIONS[op].items():
            reply = world.ask(0, op, **BODIES[op], **{name: value})
            refused = not reply["ok"] and reply["error"]["code"] == "unsupported"
            assert refused is (name.removesuffix("s" if name == "ctxs" else "") not in served), name
            if refused:
                assert reply["error"]["definite"]
                assert name in reply["error"]["message"]
        assert world.ask(0, op, **BODIES[op], color="red")["error"]["code"] == "bad_request"
        assert world.ask(0, "frobnicate")["error"]["code"] == "unknown_op"
        assert world.ask(0, op, **BODIES[op], ks="none")["error"]["code"] == "unknown_keyspace"

    @pytest.mark.parametrize("seed", range(5))
    def test_every_request_gets_one_timely_reply_despite_message_and_link_loss(self, seed: int) -> None:
        world = self.world(5, seed)
        world.network.loss = 0.2
        sent: dict[int, float] = {}
        for number in range(120):
            node, op = world.rng.randrange(5), world.rng.choice(["get", "mget", "put", "mput", "delete"])
            sent[world.send(node, op, **BODIES[op], deadline_ms=800)] = world.time.now
            if number % 10 == 0:
                i, j = world.rng.sample(range(5), 2)
                world.network.set_link(i, j, False)
                world.network.set_link(i, j, True)
            world.time.run(0.005)
        late: list[int] = []
        world.on_reply = lambda reply: late.append(reply["id"]) if world.time.now - sent[reply["id"]] > 0.8 else None
        world.time.run(2)
        assert sorted(world.replies) == sorted(sent)
        assert late == []
        assert [node.pending() for node in world.nodes.values()] == [0] * 5
        for reply in world.replies.values():
            assert reply["ok"] or {"code", "message", "definite"} <= reply["error"].keys()

    def test_put_on_a_full_disk_fails_and_is_not_visible(self) -> None:
        world = self.world(1)
        put = self.ask(world, 0, "put", key=b"k", value=b"old")
        # A mode with a log replies once the log has the write, and stores the record slightly later.
        world.time.run(0.01)
        world.disks[0].capacity_bytes = sum(len(file.data) for file in world.disks[0].files.values())
        for _ in range(2):
            assert not self.follow_up(world, 0, put, b"k", b"new")["ok"]
            assert self.ask(world, 0, "get", key=b"k")["values"] == [b"old"]
        assert world.nodes[0].pending() == 0

    @pytest.mark.parametrize("nodes", [1, 5])
    @pytest.mark.parametrize("seed", range(5))
    def test_put_is_not_acknowledged_before_it_is_durable(self, seed: int, nodes: int) -> None:
        world = self.world(nodes, seed)
        for number in range(12):
            copies: list[int] = []
            value = b"value %d." % number
            world.on_reply = partial(_count_copies, world, value, copies)
            assert self.ask(world, number % nodes, "put", key=b"k%d" % number, value=value)["ok"]
            assert copies[0] >= 1

    @pytest.mark.parametrize("seed", range(5))
    def test_acknowledged_writes_survive_a_restart(self, seed: int) -> None:
        world = self.world(3, seed)
        for number in range(15):
            assert self.ask(world, number % 3, "put", key=b"%d" % number, value=b"%d" % number)["ok"]
        for node in range(3):
            world.crash(node)
        world.time.run(1)
        for node in range(3):
            world.start(node)
        for number in range(15):
            assert self.ask(world, number % 3, "get", key=b"%d" % number)["values"] == [b"%d" % number]
            found = self.ask(world, number % 3, "get", key=b"%d" % number)
            assert self.follow_up(world, 0, found, b"%d" % number, b"new")["ok"]
            assert self.ask(world, 1, "get", key=b"%d" % number)["values"] == [b"new"]

    def test_the_same_seed_gives_the_same_run(self) -> None:
        digests: list[str] = []
        for seed in (1, 1, 2):
            world = self.world(5, seed)
            world.network.loss = 0.1
            for number in range(60):
                op = world.rng.choice(["get", "put", "mget", "delete"])
                world.send(number % 5, op, **BODIES[op])
                world.time.run(0.002)
            world.time.run(6)
            digests.append(world.digest.hexdigest())
        assert digests[0] == digests[1] != digests[2]

    def test_status_is_a_map_of_ints_and_pending_returns_to_0(self) -> None:
        world = self.world()
        mode = world.nodes[0].modes[self.plugin().name]
        keys = [key for number in range(40) if world.first_owner(key := b"%d" % number) == 0][:3]
        request = world.send(0, "mput", keys=keys, values=keys)
        world.time.run(0.00015)
        assert mode.pending() == 3
        world.time.run(6)
        assert (request in world.replies, mode.pending()) == (True, 0)
        status = mode.status()
        assert status
        assert all(type(name) is str and type(value) is int for name, value in status.items())
        assert world.ask(0, "stats")["stats"].keys() >= {f"{self.plugin().name}_{name}" for name in status}

    @pytest.mark.parametrize("seed", range(5))
    def test_malformed_peer_frames_are_counted_and_harmless(self, seed: int) -> None:
        world, rng = self.world(3, seed), Random(seed)
        seen: list[bytes] = []
        world.network.tap = lambda way, frames: seen.extend(frames)
        for number in range(6):
            self.ask(world, number % 3, "put", key=b"%d" % number, value=b"%d" % number)
        garbage = [frame[: rng.randrange(len(frame))] for frame in seen] + [rng.randbytes(n) for n in range(60)]
        kinds = self.plugin().frame_kinds
        garbage += [bytes([kind]) + bytes(23) + rng.randbytes(rng.randrange(30)) for kind in kinds for _ in range(5)]
        for frame in garbage:
            world.network.post((1, 0), [frame])
        world.time.run(6)
        assert world.nodes[0].metrics.peer_protocol_errors_total > 0
        for number in range(6):
            assert self.ask(world, 0, "get", key=b"%d" % number)["values"] == [b"%d" % number]
        assert world.nodes[0].pending() == 0
