"""The client imports quickly. It loads no server modules, and only the async client loads asyncio."""

import sys

import pytest

from kvbus.security.new_keys import make_cluster
from tests.fresh_interpreter import loaded_by

_OWN_PACKAGES = {"client", "core", "errors", "rejections", "security", "system", "wire"}


@pytest.mark.parametrize("name", ["Client", "AsyncClient"])
def test_client_import_loads_only_three_libraries_and_no_server_modules(name: str) -> None:
    modules = loaded_by(f"from kvbus.client import {name}")
    packages = {module.partition(".")[0] for module in modules if not module.startswith(("_", "cython"))}
    assert packages - sys.stdlib_module_names == {"cbor2", "kvbus", "mmh3", "zmq"}
    assert {module.split(".")[1] for module in modules if module.startswith("kvbus.")} <= _OWN_PACKAGES


def test_calls_of_the_clients_load_only_three_libraries(tmp_path) -> None:
    """The program also uses credentials and makes calls, which import further modules lazily."""
    make_cluster(tmp_path)
    modules = loaded_by(
        "import asyncio, contextlib, kvbus\n"
        f"options = {{'key': {(tmp_path / 'admin.key').read_text(encoding='utf-8')!r}, 'deadline_ms': 1}}\n"
        "async def main():\n"
        "    async with kvbus.AsyncClient('inproc://none', **options) as client: await client.exists('k')\n"
        "with contextlib.suppress(kvbus.Unreachable): asyncio.run(main())\n"
        "with contextlib.suppress(kvbus.Unreachable): kvbus.Client('inproc://none', **options).delete_prefix('k')"
    )
    packages = {module.partition(".")[0] for module in modules if not module.startswith(("_", "cython"))}
    assert packages - sys.stdlib_module_names == {"cbor2", "kvbus", "mmh3", "zmq"}


@pytest.mark.parametrize("statement", ["import kvbus.client", "from kvbus.client import Client, GetReply, Siblings"])
def test_the_blocking_client_does_not_load_asyncio(statement: str) -> None:
    assert "asyncio" not in loaded_by(statement)


@pytest.mark.parametrize("name", ["Client", "AsyncClient"])
def test_client_import_loads_neither_the_topology_document_nor_shutil(name: str) -> None:
    modules = loaded_by(f"from kvbus import {name}")
    assert "kvbus.core.topology" not in modules
    assert "shutil" not in modules


def test_client_package_imports_its_dependencies_lazily() -> None:
    assert [module for module in loaded_by("import kvbus.client") if module in ("zmq", "mmh3", "cbor2")] == []
