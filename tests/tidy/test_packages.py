"""``make demo`` installs the runtime dependencies and no development tools."""

import runpy
import sys

from tests.tidy.tree import CHECKOUT


def test_runtime_dependencies_exclude_development_tools() -> None:
    script = runpy.run_path(str(CHECKOUT / ".ci" / "packages.py"))
    lock = script["locked"]((CHECKOUT / "requirements.lock").read_text(encoding="utf-8"))
    names = script["needed"](lock, (CHECKOUT / "pyproject.toml").read_text(encoding="utf-8"))
    assert {"pydantic", "pydantic-core", "pyzmq", "rich", "uvloop", "hatchling"} < set(names) <= set(lock)
    assert not {"mypy", "pyright", "pytest", "rocksdict", "ruff"} & set(names)


def test_kubernetes_and_docs_packages_are_locked_but_installed_separately() -> None:
    script = runpy.run_path(str(CHECKOUT / ".ci" / "packages.py"))
    lock = script["locked"]((CHECKOUT / "requirements.lock").read_text(encoding="utf-8"))
    assert "kubernetes" in lock
    pyproject = (CHECKOUT / "pyproject.toml").read_text(encoding="utf-8")
    tools, kubernetes, docs = (set(script["needed"](lock, pyproject, each)) for each in ("all", "kubernetes", "docs"))
    assert {"kubernetes", "kubernetes-validate"} <= kubernetes - tools
    assert {"zensical", "mkdocstrings-python"} <= docs - tools
    assert set(lock) - tools - kubernetes - docs == ({"rocksdict"} if sys.version_info >= (3, 15) else set())


def test_package_with_a_version_for_each_python_keeps_both_entries() -> None:
    script = runpy.run_path(str(CHECKOUT / ".ci" / "packages.py"))
    entries = "a==1 ; python_full_version < '3.15'\n    # via b\na==2 ; python_full_version >= '3.15'\n    # via b\n"
    assert script["locked"](entries) == {"a": entries}
