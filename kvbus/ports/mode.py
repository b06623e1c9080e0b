"""The Mode port: a consistency mode as a node sees it.

A mode is a pure machine. The node hands it the part of each tick that belongs to its keyspaces and its peer frames;
it answers through :class:`~kvbus.core.tick.Effects`. It promises nothing to anyone before the engine's ``Persisted``.

While a client's operation on a key has no answer, the mode gets no other one of that client on that key, but for gets
beside gets, and for writes in the same columns, which take effect in their order there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, runtime_checkable

from kvbus.core.change_log import ChangeLog
from kvbus.core.keyspace import Keyspace
from kvbus.core.links import Links
from kvbus.core.metrics import Metrics
from kvbus.core.tick import Effects, Tick
from kvbus.core.topology import Topology
from kvbus.core.types import NodeIndex
from kvbus.ports.engine import Engine


@dataclass(frozen=True, kw_only=True, slots=True)
class Limits:
    """Bounds that a node keeps; each is told in the reply to ``hello``.

    ``key_bytes``, ``value_bytes``: the longest key and value. ``batch_keys``: operations in one batch.
    ``request_bytes``, ``reply_bytes``: one body. ``pending_ops``: operations in flight before the node sheds load.
    ``siblings``: a coordinated put that would leave more is refused.
    """

    key_bytes: int = 1024
    value_bytes: int = 10_240
    batch_keys: int = 1024
    request_bytes: int = 16 << 20
    reply_bytes: int = 4 << 20
    scan_keys: int = 1000
    pending_ops: int = 65_536
    siblings: int = 100


@dataclass(frozen=True, kw_only=True, slots=True)
class ModeContext:
    """What a mode is given once, at the start."""

    me: NodeIndex
    topology: Topology
    keyspaces: Mapping[str, Keyspace]
    engine: Engine
    links: Links
    limits: Limits
    metrics: Metrics
    incarnation: int
    """Below 2^24, and higher at every start; a new data directory's first one is taken from the wall clock."""
    hold_floor: int | None
    """AP: the first version epoch of the lease that a clean stop handed on; None after an unclean one."""
    repair_seconds: float = 10.0
    """How often nodes compare their copies without any other cause."""
    tombstone_grace_seconds: float = 600.0
    """How long deleted and expired keys are kept at least, before all nodes forget them together."""
    is_filling: bool = False
    """The data directory replaces another one and lacks what that had; see ``Tick.is_filling``."""
    is_copy: bool = False
    """The data directory is a copy of this node's or was moved, and may lack what came after that."""
    changes: ChangeLog = field(default_factory=ChangeLog)
    """A mode whose ``operations`` have ``watch`` tells here what it writes, while ``changes.is_on``."""
    repair_far_bytes_s: int = 0
    """The most that repairs send to other data centres in a second; 0: no bound."""
    has_current_topology: Callable[[], bool] = lambda: True
    """Returns False while a newer topology may exist. A mode must not end a rebuild until it returns True."""


class ReplicaState(NamedTuple):
    """A voting Raft replica, as it is reported before a force-removal.

    ``has_data`` is 0 for a witness, during a snapshot transfer and beside a corrupt table. ``caught_up`` is 0 except at
    a leader that has committed in its term. There it has a bit for each voter that has every committed entry.
    """

    has_data: int
    term: int
    last_term: int
    last_index: int
    caught_up: int


class Mode(Protocol):
    """One consistency mode on one node; what has a body here is what a mode gets by inheriting."""

    @property
    def token_name(self) -> str:
        """The reply field that carries a version token: ``ctx`` or ``rev``; a batch's is its plural."""
        ...

    def step(self, tick: Tick, out: Effects) -> None:
        """Take what arrived, in one turn; put every effect into ``out``."""
        ...

    def pending(self) -> int:
        """Return the number of client operations in flight."""
        ...

    def hand_over(self) -> int | None:
        """Return what the next start may continue from after a clean stop (``ModeContext.hold_floor``)."""
        return None

    def jobs(self) -> Mapping[str, float]:
        """Return periodic jobs by name, with the seconds between two runs; one that is due comes in ``Tick.jobs``."""
        return {}

    def open(self, keyspace: Keyspace) -> None:
        """Serve one more keyspace of this mode, or one with other settings; it is in the context's ``keyspaces``."""
        told = f"mode {keyspace.mode} serves only the keyspaces that it was made for"
        raise NotImplementedError(told)

    def leaders(self) -> Mapping[int, NodeIndex]:
        """Return who leads which partition, as far as this node knows; nothing in a mode without leaders."""
        return {}

    def replica_states(self) -> Mapping[int, ReplicaState]:
        """Return this node's voting Raft replicas by group. Only the mode ``cp`` is asked."""
        return {}

    @property
    def can_move(self) -> bool:
        """Whether partitions can move between nodes: a mode that says so has the three methods that follow."""
        return False

    def has_copied(self, partition: int) -> bool:
        """Say whether this node, which is to own ``partition``, has copied it in advance."""
        return False

    def has_taken(self, partition: int) -> bool:
        """Say whether this node, a new owner of ``partition``, has all that the last owner had."""
        return False

    def holds_nothing(self) -> bool:
        """Say whether all that this node holds is at its owners, as it leaves."""
        return False

    def status(self) -> dict[str, int]:
        """Return counters and gauges by name, for ``stats`` and metrics.

        While ``filling`` or ``learners`` is not 0, the node is not ready and a rebuild of its data directory continues.
        """
        return {"pending_operations": self.pending()}


class ModePlugin(Protocol):
    """What a mode's package exports under the name ``MODE``."""

    @property
    def name(self) -> str:
        """The word that a keyspace's ``mode`` setting uses."""
        ...

    @property
    def frame_kinds(self) -> range:
        """The peer frame kinds that belong to this mode."""
        ...

    @property
    def operations(self) -> Mapping[str, frozenset[str]]:
        """The request kinds this mode serves, each with the optional request fields that it has there."""
        ...

    def create(self, context: ModeContext) -> Mode:
        """Build the mode's machine and recover its state from the engine."""
        ...


@runtime_checkable
class VersionedPlugin(ModePlugin, Protocol):
    """A mode whose version tokens name events at servers; tools show them."""

    def clock(self, token: bytes) -> dict[int, int]:
        """Count the events that a version token covers, by server short id."""
        ...

    def dots(self, token: bytes) -> Sequence[tuple[int, int, int, int]]:
        """List a version token for debugging: (server short id, epoch, first counter, last counter) of each run."""
        ...
