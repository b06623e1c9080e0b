"""The keyspace ``switched``, whose mode the operator switches back and forth while clients use it."""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from random import Random
from typing import cast

from kvbus.backup.steps import AdminRequest, Step
from kvbus.core.keyspace import AFTER_KEYS, CANCELLED, Keyspace, partition_of_key, space_of_key
from kvbus.errors import ClientError, CorruptionError
from kvbus.node.switch.handler import FREEZE_SECONDS
from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.switch.procedure import ModeSwitch, SwitchOptions
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.switching import COUNTER, ITEM, REGISTER, SwitchedOperation, check_switching
from kvbus.torture.plan import Fault, Plan
from kvbus.torture.swarm.backup_driver import Callback, SimulatedDriver
from kvbus.torture.swarm.operator import Operator
from kvbus.torture.swarm.session import Session, outcome_of

SWITCHED_KEYSPACE = "switched"
_QUORUMS = {"r": "quorum", "w": "quorum"}
_RATE, _BUSY_RATE = 6.0, 40.0
"""The requests per second between switches, and after the beginning of a copy or of a commit."""
_BUSY_SECONDS = 1.0
_REGISTERS, _INCREMENTS_PER_COUNTER = 2, 30
_OUTAGE_SECONDS, _RETRY_SECONDS, _REFUSED_SECONDS = 1.5, 1.0, 4.0


class InterruptibleDriver(SimulatedDriver):
    """Runs one command, which can die or stall.

    Attributes:
        resume_at: The virtual time until which the command performs no step. It is infinite for a dead command.
        before_step: A callback that receives the name of each request's step, such as ``load`` or ``commit``.
    """

    def __init__(self, world: World, rng: Random) -> None:
        super().__init__(world, rng)
        self.resume_at = 0.0
        self.before_step: Callable[[str], object] = lambda name: None

    def _perform(self, step: Step, callback: Callback) -> None:
        if isinstance(step, AdminRequest):
            self.before_step(str(step.fields.get("step", step.operation.removeprefix("switch_"))))
        if self._world.timeline.now >= self.resume_at:
            super()._perform(step, callback)
        elif self.resume_at < inf:
            self._world.timeline.at(self.resume_at, partial(super()._perform, step, callback))


class Switching:
    """Runs the switches and the clients. An error outside ``expected_errors`` is a failure.

    Attributes:
        running: The number of commands that have neither ended nor died.
    """

    def __init__(
        self,
        plan: Plan,
        world: World,
        clients: dict[str, PlainClient],
        operator: Operator,
        expected_errors: Sequence[str],
    ) -> None:
        self._world, self._operator, self._expected_errors = world, operator, expected_errors
        self._rng = Random(f"switching {plan.seed}")
        self._session = Session(world, clients, self._rng, SWITCHED_KEYSPACE, "")
        self._is_typed, self._first_mode = self._rng.random() < 0.6, self._rng.choice(("ap", "cp"))
        self._history: list[SwitchedOperation] = []
        self._refused: list[Fault] = []
        self._deletable: list[str] = []
        self._repeatable: list[SwitchedOperation] = []
        self._increments = self._commands = self.running = 0
        self._end = self._busy_until = 0.0
        self._failures: list[str] = []

    def add_keyspace(self) -> None:
        """Send the command that adds the keyspace."""
        fields = {"name": SWITCHED_KEYSPACE, "mode": self._first_mode, "typed": self._is_typed}
        self._world.change_members("admin.keyspace", fields | (_QUORUMS if self._first_mode == "ap" else {}))

    def start(self, end: float) -> None:
        """Run random operations until the virtual time ``end``."""
        self._end = end
        self._run_operations(_RATE, lambda: end)

    def apply(self, fault: Fault) -> None:
        """Run a command that switches to the other mode, and repeat it while it is refused before its copy begins.

        The fault's ``event`` occurs when the command first reaches ``step``.
        """
        driver, params, steps = InterruptibleDriver(self._world, self._rng), fault.params, list[str]()

        def before_step(name: str) -> None:
            if name == params["step"] and name not in steps:
                self._disturb(driver, str(params["event"]), str(params["node"]))
            if name in ("track", "commit"):
                self._work_hard(_BUSY_SECONDS)
            steps.append(name)

        def on_error(error: ClientError) -> None:
            if "track" in steps:
                return
            if (retry_at := self._session.now + _RETRY_SECONDS) < self._end:
                self._world.timeline.at(retry_at, partial(self.apply, fault))
            else:
                self._refused.append(fault)

        driver.before_step = before_step
        self._switch(driver, on_error)

    def run_refused(self) -> None:
        """Run up to two of the commands that the faults have kept from starting, one after the other, under load."""
        refused, timeline = (
            sorted(self._refused, key=lambda fault: fault.params["event"] == "none"),
            self._world.timeline,
        )
        # After a command has died, the next one would only wait for the members to cancel its switch.
        for fault in [fault for fault in refused if fault.params["event"] != "die"][:2]:
            self.start(timeline.now + _REFUSED_SECONDS)
            self.apply(fault)
            timeline.run(_REFUSED_SECONDS)

    def switch_without_faults(self) -> None:
        """Run a command that must succeed."""
        driver = InterruptibleDriver(self._world, self._rng)
        self._switch(driver, lambda error: self._failures.append(f"a switch failed without any fault: {error}"))

    def read_all(self) -> None:
        """Start the final reads."""
        for key in dict.fromkeys(each.key for each in self._history):
            operation = SwitchedOperation(kind="get", key=key, start=self._session.now, is_final=True)
            self._send(self._session.choose_member(), operation, {})

    def verdict(self) -> Verdict:
        """Check the history and the members' storage engines."""
        modes, losses = self._modes(), self._operator.losses
        for each in self._history:
            safe_after = losses.safe_after(is_weak=each.is_degraded, removes=each.kind == "delete")
            each.is_durable = each.start > safe_after
            if each.outcome == "ok":
                served = [generation for generation in each.generations if generation in modes]
                mode = "ap" if each.rev is None else "cp"
                each.generations = [at for at in served if each.kind == "incr" or modes[at] == mode] or served
        failures = self._failures + [
            f"{name} still stores records of an old generation" for name in self._world.members() if self._has_old(name)
        ]
        if failures:
            return Verdict(checker="switched", ok=False, reason=failures[0], judged=len(self._history))
        return check_switching(self._history, modes)

    def _current(self) -> Keyspace:
        return self._world.topology.state.keyspaces_with({})[SWITCHED_KEYSPACE]

    def _modes(self) -> dict[int, str]:
        dropped = self._world.topology.state.dropped
        served = [each for each in dropped if each.name == SWITCHED_KEYSPACE and each.cause != CANCELLED]
        return {each.generation: each.mode for each in served} | {self._current().generation: self._current().mode}

    def _has_old(self, name: str) -> bool:
        """Return whether a member has user keys of a dropped generation. Receipts outlive their generation."""
        topology = self._world.topology
        spaces = [each.space for each in topology.state.dropped if each.name == SWITCHED_KEYSPACE]
        try:
            keys = [
                key for key, _ in self._world.processes[name].engine.scan(b"", b"\xff" * 7) if AFTER_KEYS not in key
            ]
        except CorruptionError:
            return True
        return any(space_of_key(key) in spaces and partition_of_key(key) < topology.partitions for key in keys)

    def _switch(self, driver: InterruptibleDriver, on_error: Callable[[ClientError], object]) -> None:
        current, self._commands = self._current(), self._commands + 1
        options = SwitchOptions(
            run_id=str(self._commands),
            keyspace=SWITCHED_KEYSPACE,
            generation=current.generation,
            mode="cp" if current.mode == "ap" else "ap",
            settings={} if current.mode == "ap" else _QUORUMS,
            keeps_newest=True,
        )

        def ended(error: ClientError | None) -> None:
            self.running -= driver.resume_at < inf
            self._world.log_event("operator", f"switch to {options.mode}: {error or 'done'}")
            if error is not None:
                on_error(error)
            elif self._current().generation == current.generation:
                self._failures.append("a command has reported a switch that the topology lacks")

        self.running += 1
        driver.run(ModeSwitch(options, lambda phase, done, total: None).run(), ended)

    def _disturb(self, driver: InterruptibleDriver, event: str, node: str) -> None:
        now = self._session.now
        if event == "die":
            driver.resume_at, self.running = inf, self.running - 1
        elif event == "stall":
            driver.resume_at = now + FREEZE_SECONDS + 1.0
        elif event != "none" and now + _OUTAGE_SECONDS < self._end:
            begin, end = Fault(0.0, "kill", {"node": node}), Fault(0.0, "start", {"node": node})
            if event == "isolate":
                begin, end = Fault(0.0, "partition", {"sides": node}), Fault(0.0, "heal")
            self._operator.apply(begin)
            self._world.timeline.at(now + _OUTAGE_SECONDS, partial(self._operator.apply, end))

    def _work_hard(self, seconds: float) -> None:
        is_busy, self._busy_until = self._session.now < self._busy_until, self._session.now + seconds
        if not is_busy:
            self._run_operations(_BUSY_RATE, lambda: min(self._end, self._busy_until))

    def _run_operations(self, rate: float, end: Callable[[], float]) -> None:
        timeline = self._world.timeline
        if timeline.now < end():
            self._run_operation()
            timeline.at(timeline.now + self._rng.expovariate(rate), partial(self._run_operations, rate, end))

    def _run_operation(self) -> None:
        rng, node, number, now = self._rng, self._session.choose_node(), str(len(self._history)), self._session.now
        draw, register = rng.random(), f"{REGISTER}-{rng.randrange(_REGISTERS)}"
        if draw < 0.25:
            self._send(node, SwitchedOperation(kind="get", key=register, start=now), {})
        elif draw < 0.4:
            self._send(node, SwitchedOperation(kind="put", key=register, start=now, value=number), {})
        elif draw < 0.55 and self._deletable:
            key = self._deletable.pop(rng.randrange(len(self._deletable)))
            self._send(node, SwitchedOperation(kind="delete", key=key, start=now), {})
        elif draw < 0.75 or not (self._is_typed or self._current().mode == "cp"):
            self._send(node, SwitchedOperation(kind="put", key=f"{ITEM}-{number}", start=now, value=number), {})
        else:
            self._increment(node)

    def _increment(self, node: str) -> None:
        """Send a new increment, or repeat one that has an id. Only a CP keyspace accepts ids."""
        counter, digit = divmod(self._increments, _INCREMENTS_PER_COUNTER)
        key, amount, has_id = f"{COUNTER}-{counter}", str(4**digit), self._rng.random() < 0.6
        if is_repeat := has_id and bool(self._repeatable) and self._rng.random() < 0.5:
            earlier = self._rng.choice(self._repeatable)
            key, amount = earlier.key, str(earlier.value)
        operation = SwitchedOperation(kind="incr", key=key, start=self._session.now, value=amount)
        has_id = is_repeat or (has_id and self._current().mode == "cp")
        if not is_repeat:
            self._increments += 1
            self._repeatable += [operation] * has_id
        self._send(node, operation, {"by": int(amount), **({"once": amount.encode()} if has_id else {})})

    def _send(self, node: str, operation: SwitchedOperation, fields: Fields) -> None:
        self._history.append(operation)
        value = {"value": str(operation.value).encode()} if operation.kind == "put" else {}
        request = {"op": operation.kind, "key": operation.key.encode(), **value, **fields}
        self._session.send(node, request, partial(self._on_reply, node, operation, self._generation_on(node)))

    def _generation_on(self, node: str) -> int | None:
        """Return the generation that a node serves, or None if the node may have missed a freeze.

        Only a former member and a node with a restored data directory can miss one.
        """
        process = self._world.processes[node]
        if node not in self._world.members() or self._operator.losses.is_pending(node):
            return None
        served = process.node.keyspaces.get(SWITCHED_KEYSPACE)
        return None if served is None else served.generation

    def _on_reply(self, node: str, operation: SwitchedOperation, first: int | None, reply: Fields | None) -> None:
        operation.outcome, error = outcome_of(reply)
        is_expected = error in (None, *self._expected_errors) or (operation.kind, error) == ("incr", "unsupported")
        if reply is not None and not is_expected:
            self._failures.append(f"the {operation.kind} of {operation.key} failed with {reply['error']}")
        if reply is None or operation.outcome != "ok":
            return
        operation.end, operation.rev = self._session.now, cast("int | None", reply.get("rev"))
        operation.is_degraded = bool(reply.get("degraded"))
        if operation.kind == "get":
            operation.value = next((each.decode() for each in cast("list[bytes]", reply["values"])), None)
        last = self._generation_on(node)
        if first is not None and last is not None:
            operation.generations = range(first, max(first, last) + 1)
            self._deletable += [operation.key] * (operation.kind == "put" and operation.key.startswith(ITEM))
        elif not operation.is_final:
            operation.outcome = "unknown"
