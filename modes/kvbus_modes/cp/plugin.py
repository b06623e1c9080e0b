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
        """The value of a keyspace's ``mode`` setting that selects this mode."""
        return MODE

    @property
    def frame_kinds(self) -> range:
        """The peer frame kinds that belong to this mode."""
        return FRAME_KINDS

    @property
    def operations(self) -> Mapping[str, frozenset[str]]:
        """The request kinds that this mode serves, each with the optional request fields that it supports."""
        return OPERATIONS

    @property
    def typed_operations(self) -> Mapping[str, frozenset[str]]:
        """The request kinds and fields of typed keyspaces."""
        return TYPED_OPERATIONS

    def create(self, context: ModeContext) -> CpMode:
        """Create the mode's state machine and recover its state from the engine."""
        return CpMode(context)
