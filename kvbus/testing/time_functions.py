"""Replacements for the functions of the module ``time``, which show virtual time during a simulated test.

A library may bind such a function at import, so the plug-in installs the replacements when pytest starts. This module
therefore imports only the standard library. A suite that turns out to use no cluster gets the real functions back.
"""

import re
import sys
import time
from collections.abc import Callable, Iterable
from functools import cache, update_wrapper
from importlib.metadata import PackageNotFoundError, version
from inspect import currentframe
from pkgutil import resolve_name
from types import ModuleType
from typing import Any, Protocol

BOUND_AT_IMPORT = ("sleep", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns")
"""time-machine moves ``time.time`` wherever it is bound, but since version 3 it leaves these functions alone."""
_ON_REAL_TIME = frozenset(
    {"_pytest", "asyncio", "freezegun", "hypothesis", "kvbus", "multiprocessing", "queue", "subprocess", "trio"}
)
"""These packages time real work, such as an event loop in another thread."""


class Clocks(Protocol):
    """The virtual counterparts of the replaced functions. ``perf_counter`` is the same as ``monotonic``."""

    def sleep(self, seconds: float) -> None: ...

    def time(self) -> float: ...

    def monotonic(self) -> float: ...

    def monotonic_ns(self) -> int: ...


followed: list[Clocks] = []
"""The clocks of the current simulated test. Outside such a test, the list is empty and all functions are real."""


def is_on_real_time(module: str) -> bool:
    """Return whether a module keeps the real clocks. The backends in ``kvbus.contrib`` belong to the application."""
    return module.partition(".")[0] in _ON_REAL_TIME and not module.startswith("kvbus.contrib.")


class _Replacement:
    """One function. Like a built-in function, it can be pickled, and it does not become a method in a class."""

    def __init__(self, name: str) -> None:
        self.name, self.real = name, getattr(time, name)
        update_wrapper(self, self.real)

    def __call__(self, *arguments: float) -> Any:
        current = getattr(time, self.name)
        is_frozen = getattr(current, "__module__", "") == "freezegun.api"
        frame = currentframe() if followed or is_frozen else None
        caller = frame.f_back.f_globals if frame and frame.f_back else None
        if caller is not None and not is_on_real_time(caller.get("__name__", "")):
            # freezegun replaces the globals of all modules, but it misses this function if it was imported earlier.
            if is_frozen and any(each is self for each in list(caller.values())):
                return current(*arguments)
            for clocks in followed:
                return getattr(clocks, self.name.replace("perf_counter", "monotonic"))(*arguments)
        return self.real(*arguments)

    def __reduce__(self) -> tuple[Callable[[str], object], tuple[str]]:
        return resolve_name, (f"time:{self.name}",)


REPLACEMENTS = {name: _Replacement(name) for name in (*BOUND_AT_IMPORT, "time")}
_withdrawn: list[tuple[dict[str, object], str, _Replacement]] = []
"""The globals that :func:`withdraw` has changed. A test can still get a cluster from ``getfixturevalue``."""


@cache
def _left_to_time_machine() -> tuple[str, ...]:
    """Return the functions that must stay built in, because time-machine 2.13 to 2.19 patches them as C functions."""
    try:
        release = tuple(map(int, re.findall(r"\d+", version("time-machine") or "")[:2]))
    except PackageNotFoundError:
        return ()
    return ("monotonic", "monotonic_ns") if (2, 13) <= release < (3, 0) else ()


def install(names: Iterable[str] = BOUND_AT_IMPORT) -> None:
    """Replace the named functions, except for those that a test has replaced itself or that time-machine moves."""
    while _withdrawn:
        namespace, alias, replacement = _withdrawn.pop()
        if namespace.get(alias) is replacement.real:
            namespace[alias] = replacement
    for name in names:
        if getattr(time, name) is REPLACEMENTS[name].real and name not in _left_to_time_machine():
            setattr(time, name, REPLACEMENTS[name])


def uninstall(names: Iterable[str] = BOUND_AT_IMPORT) -> None:
    """Put the named functions back."""
    for name in names:
        if getattr(time, name) is REPLACEMENTS[name]:
            setattr(time, name, REPLACEMENTS[name].real)


def withdraw() -> None:
    """Put the real functions back, also in the modules that have imported a replacement, until :func:`install`."""
    uninstall()
    for module in list[object](sys.modules.values()):
        # A lazy module would be loaded by an ordinary attribute access.
        namespace: dict[str, object]
        namespace = object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}
        for alias, value in list(namespace.items()):
            if type(value) is _Replacement:
                namespace[alias] = value.real
                _withdrawn.append((namespace, alias, value))
