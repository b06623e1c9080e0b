"""Import rules: the modules that each package may import, and those that a client must never load.

The import-linter contracts in pyproject.toml enforce the layers of ``kvbus``. These tests add allow-lists for
individual imports, which those contracts cannot express.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.tidy.tree import CHECKOUT, Source, imports, sources

_OURS = ("kvbus", "kvbus_modes", "kvbus_storage")
MAY_IMPORT = {
    "kvbus/core": ("kvbus.core", "kvbus.ports", "kvbus.errors"),
    "kvbus/ports": ("kvbus.core", "kvbus.ports", "kvbus.errors"),
    "kvbus/consensus": ("kvbus.consensus", "kvbus.core", "kvbus.ports", "kvbus.errors"),
    "kvbus/wire": ("kvbus.consensus", "kvbus.core", "kvbus.cluster", "kvbus.ports", "kvbus.errors", "kvbus.wire"),
    "kvbus/security": (
        "kvbus.core",
        "kvbus.errors",
        "kvbus.security",
        "kvbus.system.shell_quoting",
        "kvbus.system.text_files",
    ),
    "kvbus/client": (
        "kvbus.client",
        "kvbus.core",
        "kvbus.ports",
        "kvbus.errors",
        "kvbus.system",
        "kvbus.plugins",
        "kvbus.security",
        "kvbus.wire",
    ),
    "storage/kvbus_storage": ("kvbus.core", "kvbus.ports", "kvbus.errors", "kvbus_storage"),
    "modes/kvbus_modes": (
        "kvbus.consensus",
        "kvbus.core",
        "kvbus.ports",
        "kvbus.wire",
        "kvbus.errors",
        "kvbus_modes",
    ),
}
TOO_HEAVY_FOR_A_CLIENT = (
    "apscheduler", "kvbus.node", "kvbus.runtime", "kvbus_modes", "kvbus_storage", "prometheus_client", "pydantic",
    "pydantic_settings", "rich", "starlette", "structlog", "typer", "uvicorn",
)  # fmt: skip
# Public names are imported lazily, on first use.
TOO_HEAVY_FOR_THE_PACKAGE = (*TOO_HEAVY_FOR_A_CLIENT, "asyncio", "cbor2", "kvbus.client", "kvbus.core", "mmh3", "zmq")


def strangers(source: Source, allowed: tuple[str, ...]) -> list[str]:
    """List imports of our own packages that are not at or below one of ``allowed``."""
    ours = [(line, name) for line, name in imports(source.tree) if name.split(".")[0] in _OURS]
    return [source.breach(line, f"imports {name}") for line, name in ours if not _below(name, allowed)]


def _below(name: str, allowed: tuple[str, ...]) -> bool:
    return any(f"{name}.".startswith(f"{package}.") for package in allowed)


def loaded_by(statement: str) -> list[str]:
    """Run ``statement`` in a fresh interpreter and return the names of all loaded modules."""
    code = f"{statement}\nimport json, sys\njson.dump(sorted(sys.modules), sys.stdout)"
    path = os.pathsep.join(str(CHECKOUT / package) for package in (".", "modes", "storage"))
    run = subprocess.run(
        [sys.executable, "-c", code], env={**os.environ, "PYTHONPATH": path}, capture_output=True, text=True, check=True
    )
    modules: list[str] = json.loads(run.stdout)
    return modules


@pytest.mark.parametrize("package", MAY_IMPORT)
def test_each_package_imports_only_its_allowed_packages(package: str) -> None:
    assert [breach for source in sources(package) for breach in strangers(source, MAY_IMPORT[package])] == []


def test_only_the_plugins_module_imports_plug_ins() -> None:
    allowed = ("kvbus",)
    elsewhere = [source for source in sources("kvbus") if source.path != "kvbus/plugins.py"]
    assert [breach for source in elsewhere for breach in strangers(source, allowed)] == []


def test_client_import_loads_no_server_modules() -> None:
    assert [name for name in loaded_by("import kvbus.client") if name in TOO_HEAVY_FOR_A_CLIENT] == []


def test_package_import_loads_no_heavy_modules() -> None:
    assert [name for name in loaded_by("import kvbus") if name in TOO_HEAVY_FOR_THE_PACKAGE] == []


def test_every_public_name_resolves() -> None:
    loaded = loaded_by("import kvbus\nfor name in kvbus.__all__: getattr(kvbus, name)")
    assert "kvbus.client" in loaded


def test_heavy_module_is_detected() -> None:
    assert "pydantic" in loaded_by("import pydantic")


@pytest.mark.parametrize(
    ("package", "line"),
    [
        ("kvbus/core", "from kvbus.wire import cbor"),
        ("kvbus/core", "from kvbus import Client"),
        ("kvbus/client", "from kvbus.config.loader import load"),
        ("storage/kvbus_storage", "import kvbus.runtime.driver"),
        ("storage/kvbus_storage", "from kvbus_modes import ap"),
        ("modes/kvbus_modes", "from kvbus.runtime import driver"),
    ],
)
def test_forbidden_import_is_detected_inside_a_function(package: str, line: str) -> None:
    assert strangers(Source(f"{package}/planted.py", f"def late():\n    {line}\n"), MAY_IMPORT[package])
