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
