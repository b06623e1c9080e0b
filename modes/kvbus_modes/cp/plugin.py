"""The plug-in that registers the CP mode."""

from __future__ import annotations

from collections.abc import Mapping

from kvbus.ports.mode import ModeContext
from kvbus_modes.cp.frames import FRAME_KINDS
from kvbus_modes.cp.mode import CpMode
from kvbus_modes.cp.requests.calls import MODE, OPERATIONS, TYPED_OPERATIONS


class CpPlugin:
    """See :class:`kvbus.ports.mode.ModePlugin`."""

    @property
    def name(self) -> str:
        return MODE

    @property
    def frame_kinds(self) -> range:
        return FRAME_KINDS

    @property
    def operations(self) -> Mapping[str, frozenset[str]]:
        return OPERATIONS

    @property
    def typed_operations(self) -> Mapping[str, frozenset[str]]:
        """The request kinds and fields of typed keyspaces."""
        return TYPED_OPERATIONS

    def create(self, context: ModeContext) -> CpMode:
        return CpMode(context)
