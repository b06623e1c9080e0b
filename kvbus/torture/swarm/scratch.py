"""The scratch keyspace, which the operator repeatedly adds and drops while a client writes to it."""

from collections import deque
from functools import partial
from random import Random

from kvbus.core.keyspace import Keyspace, key_range
from kvbus.errors import CorruptionError
from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.invariants import verdict_of
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.swarm.session import Session

SCRATCH_FAULTS = ("add_scratch", "drop_scratch")
_NAME = "scratch"
_WRITE_SECONDS = 0.1
_VALUE_BYTES = 500


class Scratch:
    """Runs the add and drop commands one after the other.

    It checks that a drop deletes all earlier data, and deletes nothing that is written after the keyspace is added
    again.
    """

    def __init__(self, plan: Plan, world: World, clients: dict[str, PlainClient]) -> None:
        self._world = world
        self._session = Session(world, clients, Random(f"scratch {plan.seed}"), _NAME, "")
        self._commands: deque[Fault] = deque()
        self._count = 0
        # Maps each acknowledged key to the generation of the keyspace that must contain it, or to None if the key may
        # be lost. The generation increases with every drop.
        self._written: dict[bytes, int | None] = {}
        # The keys that were acknowledged before a successful drop began. They must not be found again.
        self._dropped: set[bytes] = set()
        self._confirmed_drops = 0
        self._exists: dict[bytes, bool] = {}

    def start(self, end: float) -> None:
        """Write new keys until the virtual time ``end``."""
        timeline = self._world.timeline
        if timeline.now >= end:
            return
        node, key = self._session.choose_node(), b"%d" % self._count
        self._count += 1
        process = self._world.processes[node]
        if process.is_up and (served := process.node.keyspaces.get(_NAME)) is not None:
            fields = {"op": "put", "key": key, "value": key.ljust(_VALUE_BYTES)}
            self._session.send(node, fields, partial(self._on_write, key, served))
        timeline.at(timeline.now + _WRITE_SECONDS, partial(self.start, end))

    def apply(self, fault: Fault) -> None:
        """Run an add or drop command as soon as all earlier commands have finished."""
        self._commands.append(fault)
        if len(self._commands) == 1:
            self._run_first()

    def read_all(self) -> None:
        """Start the final reads."""
        if self._current() is not None:
            for key in self._written:
                fields = {"op": "get", "key": key}
                self._session.send(self._session.choose_member(), fields, partial(self._on_read, key))

    def verdict(self) -> Verdict:
        """Check the final reads and the members' storage engines."""
        world, current = self._world, self._current()
        violations = [f"{key!r} returned after a drop" for key in sorted(self._dropped) if self._exists.get(key)]
        if current is not None:
            violations += [f"{key!r} could not be read" for key in self._written if key not in self._exists]
            required = [key for key, generation in self._written.items() if generation == current.generation]
            violations += [f"{key!r} is missing from the new keyspace" for key in required if not self._exists.get(key)]
        if world.topology.state.generation_of(_NAME) < self._confirmed_drops:
            violations.append("a confirmed drop is missing from the topology")
        for name in world.members():
            if world.processes[name].node.keyspaces.get(_NAME) != current:
                violations.append(f"{name} does not serve the keyspace as the topology describes it")
            if self._has_dropped_records(name):
                violations.append(f"{name} still stores records of a dropped keyspace")
        return verdict_of("dropped", violations, "no dropped data remained or returned", len(self._written))

    def _current(self) -> Keyspace | None:
        return self._world.topology.state.keyspaces_with({}).get(_NAME)

    def _has_dropped_records(self, name: str) -> bool:
        engine = self._world.processes[name].engine
        spaces = [each.space for each in self._world.topology.state.dropped if each.name == _NAME]
        try:
            return any(next(engine.scan(*key_range(space)), None) for space in spaces)
        except CorruptionError:
            return True

    def _run_first(self) -> None:
        fault, current = self._commands[0], self._current()
        send = partial(self._world.change_members, via=str(fault.params.get("via", "")), refused=self._run_next)
        if fault.kind == "add_scratch":
            quorums = {"r": "quorum", "w": "quorum"} if fault.params["mode"] == "ap" else {}
            send("admin.keyspace", {"name": _NAME, "mode": fault.params["mode"], **quorums}, self._run_next)
        elif current is None:
            self._run_next()
        else:
            confirm = partial(self._confirm_drop, current.generation, list(self._written))
            send("admin.drop_keyspace", {"name": _NAME, "generation": current.generation}, confirm)

    def _run_next(self, reply: Fields | None = None) -> None:
        self._commands.popleft()
        if self._commands:
            self._run_first()

    def _confirm_drop(self, generation: int, keys: list[bytes], reply: Fields) -> None:
        self._confirmed_drops = generation + 1
        self._dropped.update(keys)
        self._run_next()

    def _on_write(self, key: bytes, served: Keyspace, reply: Fields | None) -> None:
        if reply is not None and reply["ok"]:
            # Faults may destroy an AP write that had no quorum, so only CP writes must survive.
            self._written[key] = served.generation if served.mode == "cp" else None

    def _on_read(self, key: bytes, reply: Fields | None) -> None:
        if reply is not None and reply["ok"]:
            self._exists[key] = bool(reply["values"])
