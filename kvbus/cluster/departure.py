"""The last step of a decommission, in which a node that holds no more data closes to clients and removes itself.

A node that has left cannot hand off a write, so it must not accept one while its removal may have been decided. Yet a
node that cannot reach the voters should keep serving, because its clients may be unable to reach another node::

    SERVING ──holds no data──▶ DRAINING ──sends its proposal──▶ PROPOSED ──the proposal is decided──▶ LEFT
       ▲                        │    ▲                             │
       └──reaches no majority───┘    └──another change is decided──┘

A cancellation returns the node to ``SERVING``. ``PROPOSED`` and ``LEFT`` follow from the node's stored Paxos state, so
they survive a restart. ``DRAINING`` has no effect on other nodes, and a restart ends it.
"""

from enum import Enum, auto

from kvbus.cluster.paxos import Paxos
from kvbus.core.links import Links
from kvbus.core.quorum import majority, mask_of
from kvbus.core.topology.changes import finish_decommission
from kvbus.core.topology.document import Document
from kvbus.core.types import NodeIndex


class Stage(Enum):
    """How far a departure has come. The node refuses clients in every stage except ``SERVING``."""

    SERVING = auto()
    DRAINING = auto()
    PROPOSED = auto()
    LEFT = auto()


class Departure:
    """The ``stage`` of the departure of the node ``me``."""

    def __init__(self, me: NodeIndex, paxos: Paxos, links: Links) -> None:
        self._me, self._paxos, self._links = me, paxos, links
        self.stage = Stage.SERVING
        self.update()

    def update(self) -> None:
        """Bring the stage up to date with the Paxos state and the links."""
        self.stage = self._stage(wants_to_leave=self.stage is not Stage.SERVING)

    def begin(self) -> bool:
        """Close to clients if the node can leave now, and return whether it is closed. It must hold no data."""
        self.stage = self._stage(wants_to_leave=True)
        return self.stage is not Stage.SERVING

    def apply(self, document: Document) -> Document:
        """Return the document without this node, unless the node has resumed serving clients."""
        return document if self.stage is Stage.SERVING else finish_decommission(document, self._me)

    def _stage(self, *, wants_to_leave: bool) -> Stage:
        state = self._paxos.state
        document, entry = state.document, state.document.entries[self._me]
        if not entry.is_leaving:
            return Stage.SERVING
        if entry.is_gone:
            return Stage.LEFT
        if finish_decommission(document, self._me) is document:
            return Stage.SERVING
        # A node without partitions is no voter, so a stored value is its own proposal. A copy of the data directory has
        # a new voter id, and may lack a proposal that the original has sent.
        if state.value is not None or state.voter != entry.voter:
            return Stage.PROPOSED
        voters = mask_of(document.voters())
        has_majority = (voters & self._links.reachable()).bit_count() >= majority(voters)
        return Stage.DRAINING if wants_to_leave and has_majority else Stage.SERVING
