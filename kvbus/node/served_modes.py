"""The modes that a node runs and the keyspaces that they serve; both may grow while it does."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import replace

from kvbus.core.keyspace import Keyspace
from kvbus.core.membership.readiness import Readiness
from kvbus.ports.mode import Mode, ModeContext, ModePlugin
from kvbus.wire.client_requests import ServedKeyspace


class ServedModes:
    """All by name: ``modes``, ``operations`` of each, and ``served`` keyspaces as the intake must know them.

    ``frame_modes`` has the mode of each kind of peer frames.
    """

    def __init__(
        self,
        context: ModeContext,
        keyspaces: dict[str, Keyspace],
        find_mode: Callable[[str], ModePlugin],
        readiness: Readiness,
    ) -> None:
        """Create the modes of ``keyspaces``, which are those of ``context``.

        Raises:
            ConfigError: one is unknown.
        """
        self._context = context
        self._find_mode = find_mode
        self._readiness = readiness
        self.keyspaces = keyspaces
        self.modes: dict[str, Mode] = {}
        self.frame_modes: dict[int, str] = {}
        self.operations: dict[str, Mapping[str, frozenset[str]]] = {}
        self.served: dict[str, ServedKeyspace] = {}
        for plugin in {each.mode: find_mode(each.mode) for each in keyspaces.values()}.values():
            self._create(plugin)
        for keyspace in keyspaces.values():
            self._serve(keyspace)

    def open(self, keyspace: Keyspace) -> Mapping[str, float]:
        """Serve one more keyspace, or one with other settings; return the jobs of a mode that is new."""
        self.keyspaces[keyspace.name] = keyspace
        is_new = keyspace.mode not in self.modes
        if is_new:
            self._create(self._find_mode(keyspace.mode))
        else:
            self.modes[keyspace.mode].open(keyspace)
        self._serve(keyspace)
        return self.modes[keyspace.mode].jobs() if is_new else {}

    def leaders(self, keyspace: Keyspace) -> Collection[int] | None:
        """Return the partitions of a keyspace whose leader this node knows; None where there are no leaders."""
        return self.modes[keyspace.mode].leaders() if keyspace.mode == "cp" else None

    def _create(self, plugin: ModePlugin) -> None:
        # A rebuild may have begun or ended since the node started.
        self.modes[plugin.name] = plugin.create(replace(self._context, is_filling=self._readiness.is_rebuilding))
        self.operations[plugin.name] = plugin.operations
        self.frame_modes |= dict.fromkeys(plugin.frame_kinds, plugin.name)

    def _serve(self, keyspace: Keyspace) -> None:
        mode = self.modes[keyspace.mode]
        self.served[keyspace.name] = ServedKeyspace(keyspace.mode, mode.token_name, self.operations[keyspace.mode])
