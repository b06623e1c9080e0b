"""The plug-in that registers the CP mode."""

from kvbus.ports.mode import ModeContext
from kvbus_modes.cp.frames import FRAME_KINDS
from kvbus_modes.cp.mode import CpMode
from kvbus_modes.cp.requests.calls import MODE, OPERATIONS, TYPED_OPERATIONS


class CpPlugin:
    """See :class:`kvbus.ports.mode.ModePlugin`."""

    name = MODE
    frame_kinds = FRAME_KINDS
    operations = OPERATIONS
    typed_operations = TYPED_OPERATIONS

    def create(self, context: ModeContext) -> CpMode:
        return CpMode(context)
