"""Fault injection rules for the frames in one direction of a peer link.

=========  ==============================================================================================
rule       effect on a frame
=========  ==============================================================================================
partition  It is dropped.
drop       It is dropped with probability ``chance``. A probability of 1 is a network partition.
delay      It is delayed by ``ms`` plus a random time of up to ``jitter_ms``. Frames are never reordered.
duplicate  It is delivered twice with probability ``chance``.
clog       It is held until the link is healed.
=========  ==============================================================================================

The buffer for held frames is bounded, and a frame that does not fit is dropped. The caller supplies the time in
monotonic seconds.
"""

from collections import deque
from dataclasses import dataclass
from math import inf
from random import Random

from kvbus.core.operations import in_scope
from kvbus.errors import ConfigError

PARTITION = "partition"
KINDS = ("drop", "delay", "duplicate", "clog")
"""The kinds of rule that ``admin.fault`` can set. A network partition has its own operation."""
OPERATIONS = in_scope("fault")
MAX_MS = 60_000
MAX_HANG_MS = 3_600_000
HELD_BYTES = 16 << 20
_FRAME_OVERHEAD_BYTES = 64


@dataclass(frozen=True, kw_only=True, slots=True)
class Rule:
    """One injected fault. ``sides`` is the network partition or direction as the user wrote it, for display.

    Raises:
        ConfigError: The kind is unknown, or a parameter is out of range or does not apply to the kind.
    """

    kind: str
    sides: str
    chance: float = 1.0
    ms: int = 0
    jitter_ms: int = 0

    def __post_init__(self) -> None:
        if self.kind not in (PARTITION, *KINDS):
            raise ConfigError(f"unknown fault {self.kind!r}; choose one of: {', '.join(KINDS)}")
        if not 0.0 < self.chance <= 1.0:
            raise ConfigError("chance must be a number above 0 and at most 1, such as 0.3")
        if self.chance != 1.0 and self.kind not in ("drop", "duplicate"):
            raise ConfigError(f"{self.kind} takes no chance parameter; omit it")
        if not (0 <= self.ms <= MAX_MS and 0 <= self.jitter_ms <= MAX_MS):
            raise ConfigError(f"ms and jitter_ms must be from 0 to {MAX_MS}")
        if self.kind != "delay" and (self.ms or self.jitter_ms):
            raise ConfigError(f"{self.kind} takes no ms or jitter_ms parameter; omit them")
        if self.kind == "delay" and not (self.ms or self.jitter_ms):
            raise ConfigError("delay needs ms, jitter_ms or both")


class FaultyDirection:
    """One direction of a link with its active rules, at most one of each kind.

    ``lost`` counts the dropped frames. Held frames stay in order, so a frame that is due waits for all earlier frames.
    """

    __slots__ = ("_held", "_random", "_room_bytes", "held_bytes", "is_cut", "lost", "rules")

    def __init__(self, random: Random, room_bytes: int = HELD_BYTES) -> None:
        self.rules: dict[str, Rule] = {}
        self.is_cut = False
        self.lost = 0
        self.held_bytes = 0
        self._held: deque[tuple[float, bytes]] = deque()
        self._random = random
        self._room_bytes = room_bytes

    def add(self, rule: Rule) -> None:
        """Activate ``rule``, replacing any rule of its kind. A network partition drops the frames in flight."""
        self.rules[rule.kind] = rule
        drop = self.rules.get("drop")
        self.is_cut = PARTITION in self.rules or (drop is not None and drop.chance >= 1.0)
        if self.is_cut:
            self.drop_held()

    def heal(self) -> None:
        """Remove all rules and make the held frames due immediately."""
        self.rules = {}
        self.is_cut = False
        self._held = deque((-inf, frame) for _, frame in self._held)

    def drop_held(self) -> None:
        """Drop the held frames, as happens when their connection closes."""
        self.lost += len(self._held)
        self.held_bytes = 0
        self._held.clear()

    def transmit(self, frame: bytes, now: float) -> list[bytes]:
        """Apply the rules to ``frame``, and return the zero, one or two copies that are delivered immediately."""
        drop, duplicate = self.rules.get("drop"), self.rules.get("duplicate")
        if self.is_cut or (drop is not None and self._random.random() < drop.chance):
            self.lost += 1
            return []
        copies = 2 if duplicate is not None and self._random.random() < duplicate.chance else 1
        due = self._due(now)
        if due <= now and not self._held:
            return [frame] * copies
        for _ in range(copies):
            self._hold(frame, due)
        return []

    def pop_due(self, now: float) -> list[bytes]:
        """Remove and return the held frames that are due, in order."""
        held, due_frames = self._held, list[bytes]()
        while held and held[0][0] <= now:
            frame = held.popleft()[1]
            self.held_bytes -= len(frame) + _FRAME_OVERHEAD_BYTES
            due_frames.append(frame)
        return due_frames

    @property
    def due_at(self) -> float | None:
        """The time at which the next held frame is due, or None if no delivery is scheduled."""
        return self._held[0][0] if self._held and self._held[0][0] < inf else None

    @property
    def is_idle(self) -> bool:
        """Whether there are no active rules and no held frames."""
        return not self.rules and not self._held

    def _due(self, now: float) -> float:
        if "clog" in self.rules:
            return inf
        delay = self.rules.get("delay")
        if delay is None:
            return now
        return now + (delay.ms + self._random.uniform(0.0, delay.jitter_ms)) * 0.001

    def _hold(self, frame: bytes, due: float) -> None:
        size = len(frame) + _FRAME_OVERHEAD_BYTES
        if self.held_bytes + size > self._room_bytes:
            self.lost += 1
            return
        self.held_bytes += size
        self._held.append((due, frame))
