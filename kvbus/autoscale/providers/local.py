"""Nodes of a ``kvbus cluster up`` on this machine."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from fcntl import LOCK_EX, LOCK_NB, flock

from kvbus.autoscale.providers import oldest_newcomer
from kvbus.autoscale.view import View
from kvbus.errors import ConfigError
from kvbus.local.add_node import begin_another, next_name, stop_for_good
from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import start_stopped


def claim(place: ClusterFolder) -> int:
    """Keep other controllers from a folder until this process ends, or the descriptor that is returned is closed.

    Each would start a node of its own for the same load, and together more than ``max``.

    Raises:
        ConfigError: another one has it.
    """
    held = os.open(place.folder / "autoscale.lock", os.O_RDWR | os.O_CREAT, 0o644)
    # Some file systems have no locks.
    with suppress(OSError):
        try:
            flock(held, LOCK_EX | LOCK_NB)
        except BlockingIOError:
            os.close(held)
            raise ConfigError(f"another kvbus autoscale runs for {place.folder}; end that one first") from None
    return held


class LocalProvider:
    """Starts nodes beside those in a folder; what they leave there stays."""

    def __init__(self, place: ClusterFolder) -> None:
        self._place = place

    def new_name(self, view: View) -> str:
        """Return a name that no node has or had, also where the folders of those that have left were deleted.

        One that is still to join would else be taken for the one that has left.
        """
        return next_name(self._place, {member.name for member in view.members})

    def add(self, name: str, view: View) -> None:
        """Start a new node, or one that has ended before it joined."""
        if any(node.name == name for node in self._place.nodes()):
            start_stopped(self._place, name)
        else:
            begin_another(self._place, name)

    def starting(self, view: View) -> Sequence[str]:
        """Name the nodes of the folder that never were members."""
        members = {member.name for member in view.members}
        return [node.name for node in self._place.nodes() if node.name not in members]

    def leaver(self, view: View, keep: int) -> str:
        """Choose the oldest of those that came later."""
        return oldest_newcomer(view, keep)

    def left(self, view: View) -> Sequence[str]:
        """Name the nodes of the folder that are no members any more."""
        return [node.name for node in self._place.nodes() if view.has_left(node.name)]

    def remove(self, name: str, view: View) -> None:
        """Stop it, and take it off the folder's list."""
        stop_for_good(self._place, name)
