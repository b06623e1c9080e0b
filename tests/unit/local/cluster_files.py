"""The files of a local cluster, without its processes."""

from pathlib import Path

from kvbus.local.config_files import write_configs
from kvbus.local.folder import ClusterFolder, LocalNode, planned_node

BASE_PORT = 21_900


def make(folder: Path, extra: str | None = None, *, mode: str | None = None, nodes: int = 2) -> list[LocalNode]:
    """Write a cluster's files as ``kvbus cluster up`` does, updating any that exist."""
    planned = [planned_node(folder, number, BASE_PORT) for number in range(nodes)]
    file = folder.parent / "extra.toml"
    file.write_text(extra or "")
    write_configs(planned, mode=mode, extra=file if extra is not None else None, environ={})
    ClusterFolder(folder).write(planned)
    return planned
