"""The modules that a client must never load. The import-linter contracts in pyproject.toml enforce the layers."""

import json
import os
import sys

from tests.programs import output_of
from tests.tidy.tree import CHECKOUT

TOO_HEAVY_FOR_A_CLIENT = (
    "apscheduler", "kvbus.node", "kvbus.runtime", "kvbus_modes", "kvbus_storage", "prometheus_client", "pydantic",
    "pydantic_settings", "rich", "starlette", "structlog", "typer", "uvicorn",
)  # fmt: skip
# Public names are imported lazily, on first use.
TOO_HEAVY_FOR_THE_PACKAGE = (*TOO_HEAVY_FOR_A_CLIENT, "asyncio", "cbor2", "kvbus.client", "kvbus.core", "mmh3", "zmq")


def loaded_by(statement: str) -> list[str]:
    """Run ``statement`` in a fresh interpreter and return the names of all loaded modules."""
    code = f"{statement}\nimport json, sys\njson.dump(sorted(sys.modules), sys.stdout)"
    path = os.pathsep.join(str(CHECKOUT / package) for package in (".", "modes", "storage"))
    modules: list[str] = json.loads(output_of(sys.executable, "-c", code, env={**os.environ, "PYTHONPATH": path}))
    return modules


def test_client_import_loads_no_server_modules() -> None:
    assert [name for name in loaded_by("import kvbus.client") if name in TOO_HEAVY_FOR_A_CLIENT] == []


def test_package_import_loads_no_heavy_modules() -> None:
    assert [name for name in loaded_by("import kvbus") if name in TOO_HEAVY_FOR_THE_PACKAGE] == []


def test_every_public_name_resolves() -> None:
    loaded = loaded_by("import kvbus\nfor name in kvbus.__all__: getattr(kvbus, name)")
    assert "kvbus.client" in loaded


def test_heavy_module_is_detected() -> None:
    assert "pydantic" in loaded_by("import pydantic")
