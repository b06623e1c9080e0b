"""Plug-in discovery for modes and storage engines.

Built-in plug-ins are looked up first, so that a checkout works without being installed. Other plug-ins are found
through these entry-point groups:

- ``kvbus.modes``: an object that implements :class:`kvbus.ports.mode.ModePlugin`.
- ``kvbus.storage``: a function that implements :class:`kvbus.ports.engine.OpenEngine`.
- ``kvbus.storage_tools``: an object that implements :class:`kvbus.ports.engine_tools.EngineTools`.

No other module in ``kvbus`` refers to a plug-in by name.
"""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from importlib.metadata import entry_points
from typing import cast

from kvbus.errors import ConfigError
from kvbus.ports.engine import OpenEngine
from kvbus.ports.engine_tools import EngineTools
from kvbus.ports.mode import ModePlugin, VersionedPlugin

_MODES = {"ap": "kvbus_modes.ap:MODE", "cp": "kvbus_modes.cp:MODE"}
_ENGINES = {"lsm": "kvbus_storage:LSM", "memory": "kvbus_storage:MEMORY", "rocks": "kvbus_storage.rocks:ROCKS"}
_ENGINE_TOOLS = {"lsm": "kvbus_storage:TOOLS", "memory": "kvbus_storage:TOOLS"}


def mode_plugin(name: str) -> ModePlugin:
    """Return the mode called ``name``.

    Raises:
        ConfigError: No such mode is installed. The message lists the installed modes.
    """
    return cast("ModePlugin", _find("kvbus.modes", _MODES, name, "mode"))


def token_clock(mode: str, token: bytes) -> dict[int, int]:
    """Count the events that a version token covers, by server short id.

    The result is empty if the mode's tokens do not identify events.

    Raises:
        ConfigError: No such mode is installed.
    """
    plugin = mode_plugin(mode)
    return plugin.clock(token) if isinstance(plugin, VersionedPlugin) else {}


def token_dots(mode: str, token: bytes) -> Sequence[tuple[int, int, int, int]]:
    """List the runs of events in a version token, as :meth:`VersionedPlugin.dots` does.

    The result is empty if the mode's tokens do not identify events.

    Raises:
        ConfigError: No such mode is installed.
    """
    plugin = mode_plugin(mode)
    return plugin.dots(token) if isinstance(plugin, VersionedPlugin) else []


def engine_plugin(name: str) -> OpenEngine:
    """Return the function that opens the storage engine called ``name``.

    Raises:
        ConfigError: No such engine is installed. The message lists the installed engines.
    """
    return cast("OpenEngine", _find("kvbus.storage", _ENGINES, name, "engine"))


def engine_tools(name: str) -> EngineTools:
    """Return the tools that inspect the files of the storage engine called ``name``.

    Raises:
        ConfigError: The engine has no tools. The message lists the engines that do.
    """
    return cast("EngineTools", _find("kvbus.storage_tools", _ENGINE_TOOLS, name, "inspection tool for engine"))


def _find(group: str, table: dict[str, str], name: str, noun: str) -> object:
    if name in table:
        module, attribute = table[name].split(":")
        return getattr(import_module(module), attribute)
    installed = {point.name: point for point in entry_points(group=group)}
    if name in installed:
        return installed[name].load()
    known = ", ".join(sorted({*table, *installed}))
    raise ConfigError(f"no {noun} {name!r} is installed; choose one of: {known}")
