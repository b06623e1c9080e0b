"""The plug-in that registers the AP mode."""

from kvbus.ports.mode import ModeContext
from kvbus_modes.ap import frames
from kvbus_modes.ap.coordinator.dispatch import OPERATIONS, TYPED_OPERATIONS
from kvbus_modes.ap.mode import ApMode
from kvbus_modes.ap.versions.tokens import Tokens


class ApPlugin(Tokens):
    """See :class:`kvbus.ports.mode.ModePlugin`."""

    name = "ap"
    frame_kinds = frames.FRAME_KINDS
    operations = OPERATIONS
    typed_operations = TYPED_OPERATIONS

    def create(self, context: ModeContext) -> ApMode:
        return ApMode(context)
