"""Checks the history of a keyspace whose mode was switched while clients used it.

The clients send only requests that both modes accept. They use three kinds of keys:

- An *item* is written once, and may be deleted after that write was acknowledged.
- A *register* is overwritten with unique values, and read.
- A *counter* receives increments of distinct powers of four, so its value shows how often each of them has counted.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Literal

from kvbus.testing.history import History, Operation, Outcome
from kvbus.testing.linearizability import linearizability
from kvbus.testing.verdict import Verdict

ITEM, REGISTER, COUNTER = "item", "register", "counter"


@dataclass(kw_only=True, slots=True)
class SwitchedOperation:
    """One request. A repeated increment has the same ``value`` as the original.

    Attributes:
        value: The value of a put, the amount of an increment, or the value that a get has found.
        generations: The generations of the keyspace that may have served the request.
        is_durable: Whether an acknowledged write must survive the faults of the run.
        is_degraded: Whether the reply was marked as degraded.
    """

    kind: Literal["put", "delete", "get", "incr"]
    key: str
    start: float
    value: str | None = None
    end: float = inf
    outcome: Outcome = "unknown"
    rev: int | None = None
    generations: Sequence[int] = ()
    is_durable: bool = True
    is_degraded: bool = False
    is_final: bool = False


def check_switching(history: Sequence[SwitchedOperation], modes: Mapping[int, str]) -> Verdict:
    """Check ``history``. ``modes`` has the mode of each generation that has served clients."""
    by_key: dict[str, list[SwitchedOperation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    violation = next(_violations(history, by_key, modes), "")
    reason = violation or f"{len(modes) - 1} switches kept every write and every delete"
    return Verdict(checker="switched", ok=not violation, reason=reason, judged=len(history))


def _violations(
    history: Sequence[SwitchedOperation], by_key: Mapping[str, Sequence[SwitchedOperation]], modes: Mapping[int, str]
) -> Iterator[str]:
    for key, operations in by_key.items():
        final = operations[-1]
        if key.startswith(REGISTER):
            yield from _repeated_revisions(operations)
        elif not (final.is_final and final.outcome == "ok"):
            yield f"the final read of {key} failed"
        else:
            yield from (_item_violations if key.startswith(ITEM) else _counter_violations)(operations[:-1], final)
    yield from _outdated_replies([each for each in history if each.outcome == "ok" and each.generations])
    registers = [each for each in history if each.key.startswith(REGISTER)]
    for generation in [generation for generation, mode in modes.items() if mode == "cp"]:
        if (verdict := linearizability(_history_in(generation, registers))).ok is False:
            yield f"generation {generation}: {verdict.reason}"


def _item_violations(writes: Sequence[SwitchedOperation], final: SwitchedOperation) -> Iterator[str]:
    put, deletes = writes[0], [each for each in writes[1:] if each.outcome != "failed"]
    if final.value not in (None, put.value) or (put.outcome == "failed" and final.value is not None):
        yield f"{put.key} has the value {final.value!r}, which was never written"
    elif final.value is None and put.outcome == "ok" and put.is_durable and not deletes:
        yield f"the write of {put.key} at {put.start:.3f} s was acknowledged and is lost"
    # In an AP keyspace, a delete is certain to see a write only if both have reached a quorum.
    for delete in deletes if final.value is not None else ():
        is_certain = delete.rev is not None or not (put.is_degraded or delete.is_degraded)
        if delete.outcome == "ok" and delete.is_durable and is_certain:
            yield f"{put.key} was deleted at {delete.start:.3f} s and has returned"


def _counter_violations(increments: Sequence[SwitchedOperation], final: SwitchedOperation) -> Iterator[str]:
    total = int(final.value or 0)
    for amount in dict.fromkeys(int(each.value or 0) for each in increments):
        attempts = [each for each in increments if each.value == str(amount)]
        count = total // amount % 4
        if count > any(each.outcome != "failed" for each in attempts):
            yield f"the increment of {final.key} at {attempts[0].start:.3f} s has counted {count} times"
        elif not count and any(each.outcome == "ok" for each in attempts) and attempts[0].is_durable:
            yield f"the increment of {final.key} at {attempts[0].start:.3f} s was acknowledged and is lost"


def _repeated_revisions(operations: Sequence[SwitchedOperation]) -> Iterator[str]:
    seen = [(each, each.rev) for each in operations if each.outcome == "ok" and each.rev]
    for put, rev in seen:
        if put.kind == "put" and any(each.end < put.start and earlier >= rev for each, earlier in seen):
            yield f"the put of {put.key} at {put.start:.3f} s got the revision {rev}, which is not the highest"


def _outdated_replies(served: Sequence[SwitchedOperation]) -> Iterator[str]:
    """Report the requests that an old generation served although a newer one had already replied."""
    first_replies: dict[int, float] = {}
    for each in served:
        first_replies[each.generations[0]] = min(each.end, first_replies.get(each.generations[0], inf))
    for each in served:
        if any(generation > each.generations[-1] and end < each.start for generation, end in first_replies.items()):
            yield f"the {each.kind} of {each.key} at {each.start:.3f} s was served in the old mode after the switch"


def _history_in(generation: int, registers: Sequence[SwitchedOperation]) -> History:
    """Return the history of one CP generation, in which the copied value of a key is a write before all others."""
    served = [each for each in registers if each.outcome == "ok" and list(each.generations) == [generation]]
    operations = [
        Operation(client=0, op="put", key=each.key, start=each.start, end=each.end, outcome="ok", value=each.value)
        if each.kind == "put"
        else Operation(
            client=0,
            op="get",
            key=each.key,
            start=each.start,
            end=each.end,
            outcome="ok",
            found=() if each.value is None else (each.value,),
        )
        for each in served
    ]
    written = {each.value for each in served if each.kind == "put"}
    found = {each.value for each in served if each.kind == "get"} - written
    copied: dict[str, None] = {}
    for put in [each for each in registers if each.kind == "put" and each.outcome != "failed" and each.value in found]:
        if put.outcome == "unknown" or generation in put.generations:
            operations.append(Operation(client=0, op="put", key=put.key, start=put.start, value=put.value))
        elif put.key not in copied and put.generations[0] < generation:
            copied[put.key] = None
            operations.append(
                Operation(client=0, op="put", key=put.key, start=0.0, end=0.0, outcome="ok", value=put.value)
            )
    return History(tuple(sorted(operations, key=lambda each: each.start)), {})
