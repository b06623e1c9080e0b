"""The optional Kubernetes packages. A test that needs a missing package is skipped."""

from importlib import import_module
from typing import Any

import pytest

VERSIONS = ("1.27", "1.33")


def need_kubernetes(module: str = "kubernetes.client") -> Any:
    """Import a module of the optional Kubernetes packages, or skip the test."""
    try:
        return import_module(module)
    except ModuleNotFoundError:
        pytest.skip("there is no Kubernetes client: python .ci/packages.py kubernetes")


def validator() -> Any:
    """Return the package that has the Kubernetes schemas, or skip the test. Only CI installs it by default."""
    try:
        return import_module("kubernetes_validate")
    except ModuleNotFoundError:
        pytest.skip("there is no kubernetes-validate: python .ci/packages.py kubernetes")
