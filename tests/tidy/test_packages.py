"""``make demo`` installs the runtime dependencies and no development tools."""

from __future__ import annotations

import runpy

from tests.tidy.tree import CHECKOUT


def test_runtime_dependencies_exclude_development_tools() -> None:
    script = runpy.run_path(str(CHECKOUT / ".ci" / "packages.py"))
    lock = script["locked"]((CHECKOUT / "requirements.lock").read_text(encoding="utf-8"))
    names = script["needed"](lock, (CHECKOUT / "pyproject.toml").read_text(encoding="utf-8"))
    assert {"pydantic", "pydantic-core", "pyzmq", "rich", "uvloop", "hatchling"} < set(names) <= set(lock)
    assert not {"mypy", "pyright", "pytest", "rocksdict", "ruff"} & set(names)


def test_kubernetes_packages_are_locked_but_installed_separately() -> None:
    script = runpy.run_path(str(CHECKOUT / ".ci" / "packages.py"))
    lock = script["locked"]((CHECKOUT / "requirements.lock").read_text(encoding="utf-8"))
    assert "kubernetes" in lock
    pyproject = (CHECKOUT / "pyproject.toml").read_text(encoding="utf-8")
    tools, kubernetes = (set(script["needed"](lock, pyproject, selection)) for selection in ("all", "kubernetes"))
    assert {"kubernetes", "kubernetes-validate"} <= kubernetes - tools
    assert tools | kubernetes == set(lock)
