"""The local provider, which scales a cluster that ``kvbus cluster up`` has created on this machine."""

import os
from collections.abc import Sequence
from contextlib import suppress
from fcntl import LOCK_EX, LOCK_NB, flock

from kvbus.autoscale.providers import oldest_removable_member
from kvbus.autoscale.view import View
from kvbus.errors import ConfigError
from kvbus.local.add_node import add_node_nowait, next_name, remove_node
from kvbus.local.folder import ClusterFolder
from kvbus.local.launch import start_stopped


def lock_cluster(cluster_folder: ClusterFolder) -> int:
    """Lock a cluster directory against other controllers until the returned descriptor closes or the process exits.

    Without the lock, each controller would add a node for the same load, and together they would exceed ``max``.

    Raises:
        ConfigError: Another controller holds the lock.
    """
    descriptor = os.open(cluster_folder.folder / "autoscale.lock", os.O_RDWR | os.O_CREAT, 0o644)
    # Some file systems do not support locks.
    with suppress(OSError):
        try:
            flock(descriptor, LOCK_EX | LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise ConfigError(
                f"another kvbus autoscale is running for {cluster_folder.folder}; stop it first"
            ) from None
    return descriptor


class LocalProvider:
    """Starts nodes in a local cluster's directory. The files of a removed node are kept."""

    def __init__(self, cluster_folder: ClusterFolder) -> None:
        self._cluster_folder = cluster_folder

    def new_name(self, view: View) -> str:
        """Return a name that no node has ever had, even if the directories of former members were deleted.

        If a name were reused, the new node would be mistaken for the former member of that name until it had joined.
        """
        return next_name(self._cluster_folder, {member.name for member in view.members})

    def add(self, name: str, view: View) -> None:
        """Start a new node, or restart one that exited before it joined."""
        if any(node.name == name for node in self._cluster_folder.nodes()):
            start_stopped(self._cluster_folder, name)
        else:
            add_node_nowait(self._cluster_folder, name)

    def starting(self, view: View) -> Sequence[str]:
        """Return the nodes in the directory that have never been members."""
        members = {member.name for member in view.members}
        return [node.name for node in self._cluster_folder.nodes() if node.name not in members]

    def withdraw(self, name: str, view: View) -> bool:
        """Remove a node from ``cluster.json``, unless it is running and may therefore join at any moment."""
        if self._cluster_folder.node(name).is_running():
            return False
        remove_node(self._cluster_folder, name)
        return True

    def choose_node_to_remove(self, view: View, keep: int) -> str:
        """Choose the oldest member of the largest rack, after the first ``keep``."""
        return oldest_removable_member(view, keep)

    def left(self, view: View) -> Sequence[str]:
        """Return the nodes in the directory that are no longer members."""
        return [node.name for node in self._cluster_folder.nodes() if view.has_left(node.name)]

    def remove(self, name: str, view: View) -> None:
        """Stop the node and remove it from ``cluster.json``."""
        remove_node(self._cluster_folder, name)
