"""Helpers that inject a bug by replacing a function or method for the lifetime of the process."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

_PACKAGES = ("kvbus", "kvbus_modes", "kvbus_storage")
BROKEN_PROMISES = ("recovery", "honest", "durable", "visible", "shown", "replaced", "settled")


@dataclass(frozen=True, slots=True)
class Mutant:
    """One injected bug. ``what`` describes the bug briefly, and ``plant`` injects it into the current process.

    ``by`` names the checkers whose failure counts as a detection. A mutant that only slows the cluster down or crashes
    a state machine has not shown the violation that it was written for. ``mode`` and ``theme`` configure the campaign.
    If ``test`` is a pytest node id, that test runs instead of the campaign. ``first_seed`` is tried before the others,
    because few seeds detect some mutants.
    """

    name: str
    what: str
    plant: Callable[[], None]
    by: tuple[str, ...] = BROKEN_PROMISES
    mode: str = "ap"
    theme: str | None = None
    test: str = ""
    first_seed: int = 1


def replace_function(original: Callable[..., Any], planted: Callable[..., Any]) -> None:
    """Replace a function with ``planted`` in its own module and in every module that has imported it."""
    places = [
        (module, name)
        for module_name, module in list(sys.modules.items())
        if module_name.split(".")[0] in _PACKAGES
        for name, value in list(vars(module).items())
        if value is original
    ]
    if not places:
        raise LookupError(f"{original} is nowhere to be found; has it been renamed?")
    for module, name in places:
        setattr(module, name, planted)


def replace_method(owner: type, name: str, planted: Callable[..., Any]) -> None:
    """Replace a method that ``owner`` itself defines with ``planted``.

    Raises:
        LookupError: The class does not define the method, so the mutant must be updated to match the code.
    """
    if name not in vars(owner):
        raise LookupError(f"{owner.__name__} has no {name}; has it been renamed?")
    setattr(owner, name, planted)


def override_method(owner: type, name: str, planted: Callable[..., Any]) -> None:
    """Override a method that ``owner`` inherits with ``planted``. Other subclasses keep the original.

    Raises:
        LookupError: The class has no such method, so the mutant must be updated to match the code.
    """
    if not hasattr(owner, name):
        raise LookupError(f"{owner.__name__} has no {name}; has it been renamed?")
    setattr(owner, name, planted)
