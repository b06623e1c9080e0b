"""Draws random operations on counters, sets and maps, for simulated and for real clusters."""

from random import Random

from kvbus.torture.checks.typed import BASE, DIGITS, TypedOperation

COUNTER, SET, MAP = "counter", "set", "map"
_LANES = (0, 0, 0, 0, 1, 1, 2)
"""Each type has three keys in use. The last one is written so rarely that its tombstones are collected."""
_RECENT_SLOTS = 4


class TypedOperations:
    """The source of one keyspace's operations.

    Attributes:
        history: All operations drawn so far. The caller records their times and outcomes in them.
    """

    def __init__(self, rng: Random, mode: str) -> None:
        self._rng, self._is_ap = rng, mode == "ap"
        self.history: list[TypedOperation] = []
        # The slots that have been written in each key, oldest first, and the current key of each type and lane.
        self._slots: dict[str, list[str]] = {}
        self._keys: dict[tuple[str, int], str] = {}

    def draw(self) -> list[TypedOperation]:
        """Return a few operations on one key, which a client should send together."""
        rng = self._rng
        kind, lane = rng.choice((COUNTER, COUNTER, SET, SET, MAP)), rng.choice(_LANES)
        count = rng.choice((1, 1, 1, 2, 3))
        key = self._keys.get((kind, lane))
        if key is None or len(self._slots[key]) + count > DIGITS:
            key = self._keys[kind, lane] = f"{kind}/{len(self._slots)}"
            self._slots[key] = []
        is_strict = not self._is_ap or rng.random() < 0.6
        for _ in range(count):
            # A delete excuses the loss of every earlier write, so the busiest keys are never deleted.
            self.history.append(self._operation(key, may_delete=lane > 0))
            self.history[-1].is_strict = is_strict
        return self.history[-count:]

    def follow_up(self, done: TypedOperation) -> TypedOperation | None:
        """Return the operation, if any, that another node should receive as soon as ``done`` is acknowledged.

        That node may not have the write yet. It sometimes has to remove a new value, and always has to read a removal.
        """
        if not done.is_strict or done.kind == "read":
            return None
        if done.kind in ("remove", "delete"):
            operation = TypedOperation(kind="read", key=done.key)
        elif done.kind != "incr" and self._rng.random() < 0.25:
            operation = TypedOperation(kind="remove", key=done.key, slot=done.slot)
        else:
            return None
        self.history.append(operation)
        return operation

    def final_reads(self) -> list[TypedOperation]:
        reads = [TypedOperation(kind="read", key=key, is_final=True) for key in self._slots]
        self.history += reads
        return reads

    def _operation(self, key: str, *, may_delete: bool) -> TypedOperation:
        rng, slots, draw = self._rng, self._slots[key], self._rng.random()
        if draw < 0.2:
            return TypedOperation(kind="read", key=key)
        if draw < 0.35 and may_delete:
            return TypedOperation(kind="delete", key=key)
        if type_of(key) == COUNTER:
            slots.append(str(rng.choice((1, 1, -1)) * BASE ** len(slots)))
            return TypedOperation(kind="incr", key=key, slot=slots[-1])
        if draw > 0.85 and slots:
            return TypedOperation(kind="remove", key=key, slot=rng.choice(slots[-_RECENT_SLOTS:]))
        is_rewrite = slots and rng.random() < (0.2 if type_of(key) == SET else 0.6)
        slots.append(rng.choice(slots[-_RECENT_SLOTS:]) if is_rewrite else f"s{len(slots)}")
        if type_of(key) == SET:
            return TypedOperation(kind="add", key=key, slot=slots[-1])
        return TypedOperation(kind="set", key=key, slot=slots[-1], value=f"v{len(slots)}")


def type_of(key: str) -> str:
    """Return ``COUNTER``, ``SET`` or ``MAP``."""
    return key.partition("/")[0]
