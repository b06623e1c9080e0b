"""``kvbus.ports`` exports all that a plug-in needs, and the earlier import paths lead to the same objects."""

import ast
import sys
from importlib import import_module
from pathlib import Path

import pytest

from kvbus import ports
from kvbus.wire.cbor import decode_map, dumps
from tests.conformance import example_mode
from tests.programs import output_of

EARLIER_PATHS = {
    "kvbus.core.capabilities": ["Capabilities"],
    "kvbus.core.commit_waiters": ["CommitWaiters"],
    "kvbus.core.keyspace": ["AFTER_ALL", "ENGINE_HEAD_BYTES", "Keyspace", "partition_of_key"],
    "kvbus.core.locator": ["Locator"],
    "kvbus.core.request": ["DEADLINE_SHARE", "Options", "RequestColumns", "ScanRequest"],
    "kvbus.core.tick": ["Effects", "Tick"],
    "kvbus.core.types": ["NodeIndex"],
    "kvbus.ports.mode": ["Mode", "ModeContext"],
}


def test_every_exported_name_resolves():
    assert [name for name in ports.__all__ if not hasattr(ports, name)] == []
    assert not hasattr(ports, "Node")


@pytest.mark.parametrize("module", EARLIER_PATHS)
def test_earlier_import_paths_lead_to_the_same_objects(module):
    for name in EARLIER_PATHS[module]:
        assert getattr(import_module(module), name) is getattr(ports, name)


def test_cbor_functions_of_an_earlier_example_mode_remain():
    assert decode_map(dumps({"id": 1})) == {"id": 1}


def test_example_mode_imports_only_ports_and_errors():
    tree = ast.parse(Path(example_mode.__file__).read_text(encoding="utf-8"))
    modules = {str(node.module) for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    assert {module for module in modules if module.startswith("kvbus")} == {"kvbus.errors", "kvbus.ports"}


def test_importing_the_package_loads_no_other_module_of_kvbus():
    code = "import sys, kvbus.ports; print(*sorted(name for name in sys.modules if name.startswith('kvbus')))"
    assert output_of(sys.executable, "-c", code).split() == ["kvbus", "kvbus.ports"]
