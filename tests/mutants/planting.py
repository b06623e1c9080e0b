"""Helpers that inject a bug by replacing a function or method for the lifetime of the process.

A mutant must keep up with the code that it replaces. Otherwise it fails in its own code, and the test that then fails
seems to catch the bug. The helpers therefore refuse a replacement with another signature, and record in ``OWN_ERRORS``
every exception that a replacement raises itself, even if kvbus handles that exception.
"""

import inspect
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from textwrap import dedent
from types import CodeType, FunctionType, ModuleType
from typing import Any

_FOLDER = Path(__file__).parent
_PACKAGES = ("kvbus", "kvbus_modes", "kvbus_storage")
BROKEN_PROMISES = ("recovery", "honest", "durable", "visible", "shown", "replaced", "settled")
PLANS = _FOLDER / "plans"
OWN_ERRORS: list[str] = []


@dataclass(frozen=True, slots=True)
class Mutant:
    """One injected bug. ``what`` describes the bug briefly, and ``plant`` injects it into the current process.

    ``by`` names the checkers whose failure counts as a detection. A mutant that only slows the cluster down or crashes
    a state machine has not shown the violation that it was written for. ``mode`` and ``theme`` configure the campaign.
    If ``test`` is a pytest node id, that test runs instead of the campaign.
    """

    name: str
    what: str
    plant: Callable[[], None]
    by: tuple[str, ...] = BROKEN_PROMISES
    mode: str = "ap"
    theme: str | None = None
    test: str = ""

    @property
    def plan(self) -> Path:
        """The file of a plan that is tried before the seeds. It exists only for a mutant that few seeds detect."""
        return PLANS / f"{self.name}.json"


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
    replacement = _checked(original, planted)
    for module, name in places:
        install(module, name, replacement)


def replace_method(owner: type, name: str, planted: Callable[..., Any] | property) -> None:
    """Replace a method that ``owner`` itself defines with ``planted``.

    Raises:
        LookupError: The class does not define the method, so the mutant must be updated to match the code.
    """
    if name not in vars(owner):
        raise LookupError(f"{owner.__name__} has no {name}; has it been renamed?")
    override_method(owner, name, planted)


def override_method(owner: type, name: str, planted: Callable[..., Any] | property) -> None:
    """Override a method that ``owner`` inherits with ``planted``. Other subclasses keep the original."""
    install(owner, name, _checked(getattr(owner, name), planted))


def edit_method(owner: type, name: str, old: str, new: str) -> None:
    """Replace the text ``old`` with ``new`` in the source of a method.

    Raises:
        LookupError: The method does not contain ``old`` exactly once.
    """
    original = getattr(owner, name)
    source = dedent(inspect.getsource(original))
    if source.count(old) != 1:
        raise LookupError(f"{owner.__name__}.{name} does not contain {old!r} exactly once; has it been changed?")
    module = compile(source.replace(old, new), __file__, "exec")
    (code,) = (each for each in module.co_consts if isinstance(each, CodeType) and each.co_name == name)
    replace_method(owner, name, FunctionType(code, original.__globals__, name, original.__defaults__))


def replace_constant(module: ModuleType, name: str, value: object) -> None:
    if name not in vars(module):
        raise LookupError(f"{module.__name__} has no {name}; has it been renamed?")
    install(module, name, value)


def install(owner: object, name: str, value: object) -> None:
    """Make a change. All helpers use this function, so that a test can replace it with one that is undone."""
    setattr(owner, name, value)


def _checked(original: Any, planted: Any) -> Any:
    """Return ``planted`` with a guard that records its own errors.

    Raises:
        TypeError: ``planted`` does not accept all arguments of ``original``.
    """
    if isinstance(original, property):
        return property(_checked(original.fget, planted.fget))
    parameters = inspect.signature(original).parameters.values()
    positional = [None for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
    try:
        inspect.signature(planted).bind(*positional, **keywords)
    except TypeError as error:
        raise TypeError(f"the replacement of {original.__qualname__} has another signature: {error}") from None

    @wraps(planted)
    def function(*arguments: Any, **options: Any) -> Any:
        with _recording_own_errors():
            return planted(*arguments, **options)

    @wraps(planted)
    def generator(*arguments: Any, **options: Any) -> Any:
        with _recording_own_errors():
            return (yield from planted(*arguments, **options))

    return generator if inspect.isgeneratorfunction(planted) else function


@contextmanager
def _recording_own_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        *_, (frame, _) = traceback.walk_tb(error.__traceback__)
        # An error that a caller throws into a generator, such as a timeout of a request, also begins in that frame.
        is_programming_error = not type(error).__module__.startswith("kvbus")
        if is_programming_error and Path(frame.f_code.co_filename).parent == _FOLDER:
            OWN_ERRORS.append(f"{frame.f_code.co_qualname} raises {error!r}")
        raise
