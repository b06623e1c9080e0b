"""Check that this run imports the intended code, from either the checkout or the installed wheel."""

import os
import sysconfig
from importlib.metadata import distribution, version
from importlib.resources import files
from importlib.util import find_spec
from pathlib import Path

import pytest

import kvbus
from tests.tidy.tree import CHECKOUT

FROM_WHEEL = os.environ.get("KVBUS_WHEEL") == "1"
PACKAGES = ("kvbus", "kvbus_modes", "kvbus_storage")


def _home(package: str) -> Path:
    spec = find_spec(package)
    assert spec is not None
    assert spec.submodule_search_locations is not None
    return Path(next(iter(spec.submodule_search_locations))).resolve()


@pytest.mark.parametrize("package", PACKAGES)
def test_each_package_is_imported_from_the_expected_location(package: str) -> None:
    installed = Path(sysconfig.get_path("purelib")).resolve()
    if FROM_WHEEL:
        assert _home(package).parent == installed
    else:
        assert _home(package).is_relative_to(CHECKOUT)
        assert not _home(package).is_relative_to(installed)


@pytest.mark.parametrize("package", PACKAGES)
def test_each_package_has_a_py_typed_marker(package: str) -> None:
    assert (files(package) / "py.typed").is_file()


@pytest.mark.parametrize(
    "file", ["kvbus/wire/PROTOCOL.md", "kvbus_storage/FORMATS.md", "kvbus/cli/cluster/init/kvbus.service"]
)
def test_data_files_are_packaged(file: str) -> None:
    package, *rest = file.split("/")
    assert files(package).joinpath(*rest).is_file()


if FROM_WHEEL:  # A plain checkout is not an installed distribution.

    def test_distribution_and_package_versions_match() -> None:
        assert version("kvbus") == kvbus.__version__

    def test_the_command_the_plugins_and_the_pytest_plugin_can_be_loaded() -> None:
        entries = [
            each for each in distribution("kvbus").entry_points if each.name != "rocks" or find_spec("rocksdict")
        ]
        # Only Celery loads its backend, and Celery is an optional dependency.
        assert "celery.result_backends" in {entry.group for entry in entries}
        groups = {entry.group for entry in entries if entry.group != "celery.result_backends" and entry.load()}
        assert groups == {"console_scripts", "pytest11", "kvbus.modes", "kvbus.storage", "kvbus.storage_tools"}
