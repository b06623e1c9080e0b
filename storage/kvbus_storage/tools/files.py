"""The plug-in entry point for the inspection and verification tools."""

from __future__ import annotations

from collections.abc import Iterator

from kvbus.ports.disk import Folder, ReadFile
from kvbus.ports.engine_tools import FileReport, Inspection
from kvbus_storage.tools.inspection import inspect
from kvbus_storage.tools.verification import verify


class FileTools:
    """The :class:`~kvbus.ports.engine_tools.EngineTools` of the LSM and memory engines, which share file formats."""

    def inspect(self, file: ReadFile, name: str, *, limit: int, keys: bool) -> Inspection:
        """Describe the contents of the file ``name``."""
        return inspect(file, name, limit=limit, keys=keys)

    def verify(self, folder: Folder) -> Iterator[FileReport]:
        """Read and verify every file in ``folder``."""
        return verify(folder)
