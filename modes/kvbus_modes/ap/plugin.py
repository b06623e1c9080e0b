"""The plug-in that registers the AP mode."""

from __future__ import annotations

from collections.abc import Sequence

from kvbus.ports.mode import ModeContext
from kvbus_modes.ap import frames
from kvbus_modes.ap.coordinator.dispatch import OPERATIONS, TYPED_OPERATIONS
from kvbus_modes.ap.mode import ApMode
from kvbus_modes.ap.versions.context import Context


class ApPlugin:
    """See :class:`kvbus.ports.mode.ModePlugin`."""

    name = "ap"
    frame_kinds = frames.FRAME_KINDS
    operations = OPERATIONS
    typed_operations = TYPED_OPERATIONS

    def create(self, context: ModeContext) -> ApMode:
        return ApMode(context)

    def clock(self, token: bytes) -> dict[int, int]:
        """Map each node's short id (its numeric id) to the number of that node's writes in a causal context."""
        return Context.from_bytes(token).clock()

    def dots(self, token: bytes) -> Sequence[tuple[int, int, int, int]]:
        """Return each range of consecutive writes in a context, for debugging.

        A range is the tuple (the node's short id, version epoch, first counter, last counter).
        """
        return [(*actor, first, last) for actor, first, last in Context.from_bytes(token).dots()]
