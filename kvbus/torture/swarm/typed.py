"""The typed workload: clients update the counters, sets and maps of a typed keyspace through random nodes."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import cast

from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.typed import TypedOperation, check_typed
from kvbus.torture.plan import Plan
from kvbus.torture.swarm.losses import Losses
from kvbus.torture.swarm.session import Session, outcome_of
from kvbus.torture.workloads.typed import COUNTER, MAP, SET, TypedOperations, type_of

TYPED_RATE_SHARE = 1 / 2
"""The fraction of the plan's rate that this workload takes from the puts and gets of other keyspaces."""
_READS = {COUNTER: "get", SET: "members", MAP: "fields"}
_DAY_MS = 86_400_000


class Typed:
    """The clients of one typed keyspace, and their history. An error outside ``expected_errors`` is a failure."""

    def __init__(
        self, plan: Plan, world: World, clients: dict[str, PlainClient], mode: str, expected_errors: Sequence[str]
    ) -> None:
        self._timeline, self._rate = world.timeline, plan.rate * TYPED_RATE_SHARE
        self._rng = Random(f"typed clients {plan.seed} {mode}")
        self.session = Session(world, clients, self._rng, f"typed-{mode}", mode)
        self._operations = TypedOperations(self._rng, mode)
        self._expected_errors = expected_errors
        self._unexpected: list[str] = []
        self._end = 0.0

    def start(self, end: float) -> None:
        """Run random operations until the virtual time ``end``."""
        timeline, self._end = self._timeline, end
        if timeline.now < end:
            node = self.session.choose_node()
            for operation in self._operations.draw():
                self._send(node, operation)
            timeline.at(timeline.now + self._rng.expovariate(self._rate), partial(self.start, end))

    def read_all(self) -> None:
        """Start the final reads."""
        for operation in self._operations.final_reads():
            self._send(self.session.choose_member(), operation)

    def verdict(self, losses: Losses) -> Verdict:
        is_ap = self.session.mode == "ap"
        for each in self._operations.history if is_ap else ():
            removes = each.kind in ("remove", "delete", "set")
            safe_after = losses.safe_after(is_weak=not each.is_strict, removes=removes)
            each.is_durable = each.start > max(safe_after, losses.typed_removals_after if removes else safe_after)
        verdict = check_typed(self._operations.history, is_linearizable=not is_ap)
        return replace(verdict, ok=False, reason=self._unexpected[0]) if self._unexpected else verdict

    def _send(self, node: str, operation: TypedOperation) -> None:
        operation.start = self._timeline.now
        fields = {"key": operation.key.encode(), **_arguments(operation)}
        if self.session.mode == "ap" and operation.is_strict and not operation.is_final:
            fields["cl"] = "quorum"
        if operation.kind in ("incr", "add", "set") and self._rng.random() < 0.1:
            fields["ttl_ms"] = _DAY_MS
        self.session.send(node, fields, partial(self._on_reply, operation))

    def _on_reply(self, operation: TypedOperation, reply: Fields | None) -> None:
        operation.outcome, error = outcome_of(reply)
        if reply is not None and error not in (None, *self._expected_errors):
            self._unexpected.append(f"{operation.key}: {operation} failed with {reply['error']}")
        if reply is not None and operation.outcome == "ok":
            operation.end, operation.found = self._timeline.now, _returned_value(operation, reply)
            operation.has_removed = operation.kind == "remove" and bool(reply["removed"])
            if self._timeline.now < self._end and (following := self._operations.follow_up(operation)):
                self._send(self.session.choose_node(), following)


def _arguments(operation: TypedOperation) -> Fields:
    kind, slot = operation.kind, operation.slot.encode()
    if kind == "read":
        return {"op": _READS[type_of(operation.key)]}
    if kind == "delete":
        return {"op": "delete"}
    if kind == "incr":
        return {"op": "incr", "by": int(slot)}
    if type_of(operation.key) == SET:
        return {"op": "update", kind: [slot]}
    return {"op": "update", "fields": [[slot, operation.value.encode() or None]]}


def _returned_value(operation: TypedOperation, reply: Fields) -> int | dict[str, str] | None:
    if operation.kind == "incr":
        return cast("int", reply["number"])
    if operation.kind != "read":
        return None
    if type_of(operation.key) == COUNTER:
        (total,) = cast("list[bytes]", reply["values"]) or [b"0"]
        return int(total)
    if type_of(operation.key) == SET:
        return {member.decode(): "" for member in cast("list[bytes]", reply["members"])}
    return {name.decode(): value.decode() for name, value in cast("list[list[bytes]]", reply["fields"])}
