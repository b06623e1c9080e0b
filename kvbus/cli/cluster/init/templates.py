"""The files for Prometheus, Grafana and Kubernetes that ship with kvbus, and their copies for one cluster."""

import json
import re
from collections.abc import Sequence
from pathlib import Path

from kvbus.errors import ConfigError
from kvbus.system.folders import write_durably
from kvbus.system.paths import exists, glob, is_dir, is_file

MONITORING, KUBERNETES = "monitoring", "kubernetes"
MOVED_MONITORING = "monitoring-files"
"""The directory of the monitoring files in a cluster that has a machine named ``monitoring``."""
TARGETS_FILE = "targets.yml"
_PACKAGE = Path(__file__).resolve().parents[3]
_MONITORING_FILES = (
    "prometheus.yml",
    TARGETS_FILE,
    "rules/*.yml",
    "dashboards/*.json",
    "provisioning/*/*.yaml",
)
_TARGETS_HEADING = "# The HTTP addresses of the nodes."
_IMAGE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._:/@-]*")


def monitoring_folder(folder: Path) -> Path:
    """Return the directory in ``folder`` that has the monitoring files, or that would get them."""
    usual, moved = folder / MONITORING, folder / MOVED_MONITORING
    is_machine = any(glob(usual, "kvbus*.toml"))
    return moved if is_machine or (has_monitoring_files(moved) and not exists(usual)) else usual


def has_monitoring_files(folder: Path) -> bool:
    """Return whether ``folder`` is a directory that :func:`write_monitoring` created."""
    return is_file(folder / "rules" / "kvbus.yml") or has_own_targets(folder)


def write_monitoring(folder: Path, targets: Sequence[str]) -> None:
    """Create ``folder`` with the files for Prometheus and Grafana. Without targets, the default ones remain."""
    _copy("grafana", _MONITORING_FILES, folder)
    if targets:
        write_targets(folder, targets)


def has_own_targets(folder: Path) -> bool:
    """Return whether ``folder`` has a list of targets that kvbus wrote, and may therefore rewrite."""
    path = folder / TARGETS_FILE
    return is_file(path) and _TARGETS_HEADING.encode() in path.read_bytes()


def write_targets(folder: Path, targets: Sequence[str]) -> None:
    """Replace the list of addresses that Prometheus scrapes."""
    heading = f"{_TARGETS_HEADING} kvbus init rewrites this file when it adds or replaces a machine.\n"
    write_durably(folder / TARGETS_FILE, f"{heading}- targets: {json.dumps(targets)}\n".encode())


def write_kubernetes(folder: Path) -> None:
    """Create ``folder`` with the manifests."""
    _copy("kubernetes", ("*.yaml", "apply.sh", "Dockerfile"), folder)
    (folder / "apply.sh").chmod(0o755)


def set_image(folder: Path, image: str) -> None:
    """Make the manifests in ``folder`` run ``image``.

    Raises:
        ConfigError: ``image`` is not the name of an image.
    """
    if _IMAGE.fullmatch(image) is None:
        raise ConfigError(f"--image: {image!r} is not the name of an image; write REGISTRY/kvbus:TAG")
    for manifest in glob(folder, "*.yaml"):
        text = manifest.read_text(encoding="utf-8")
        manifest.write_text(text.replace(" image: kvbus\n", f' image: "{image}"\n'), encoding="utf-8")


def _copy(name: str, patterns: Sequence[str], folder: Path) -> None:
    # The wheel has these directories inside the package (hatch_build.py), and a checkout has them next to it.
    packaged = _PACKAGE / "deployment"
    source = (packaged if is_dir(packaged) else _PACKAGE.parent) / name
    for pattern in patterns:
        paths = glob(source, pattern)
        if not paths:
            raise ConfigError(f"{source / pattern} is missing from this installation; install kvbus again")
        for path in paths:
            copy = folder / path.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(path.read_bytes())
