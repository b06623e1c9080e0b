"""Coding conventions that apply to the whole repository."""

from __future__ import annotations

import ast
import re

import pytest

from tests.tidy.tree import ROOMS, SHIPPED, Source, dotted, sources

# Each of these modules only wraps one untyped library.
ADAPTERS: tuple[str, ...] = (
    "kvbus/backup/bucket_store.py",
    "kvbus/contrib/django.py",
    "kvbus/runtime/scheduler.py",
    "storage/kvbus_storage/table/bloom.py",
    "storage/kvbus_storage/checksum.py",
    "storage/kvbus_storage/table/compression.py",
)
_MAY_PRINT = ("kvbus/cli/", "benchmarks/", "tests/")
_IGNORE = re.compile(r"#\s*(type:\s*ignore|pyright:|mypy:|noqa|ruff:\s*noqa)", re.IGNORECASE)
_UNFINISHED = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b")


def checker_ignores(source: Source) -> list[str]:
    """List comments that silence a type checker or the linter outside the adapters."""
    if source.path in ADAPTERS:
        return []
    return [source.breach(line, text) for line, text in source.comments if _IGNORE.search(text)]


def unfinished(source: Source) -> list[str]:
    """List comments that mark unfinished work."""
    return [source.breach(line, text) for line, text in source.comments if _UNFINISHED.search(text)]


def prints(source: Source) -> list[str]:
    """List calls of ``print`` outside the command line, the benchmarks and the tests."""
    if source.path.startswith(_MAY_PRINT):
        return []
    calls = [node for node in ast.walk(source.tree) if isinstance(node, ast.Call) and dotted(node.func) == "print"]
    return [source.breach(call.lineno, "prints") for call in calls]


def bare_excepts(source: Source) -> list[str]:
    handlers = [node for node in ast.walk(source.tree) if isinstance(node, ast.ExceptHandler) and node.type is None]
    return [source.breach(handler.lineno, "bare except") for handler in handlers]


def lacks_module_docstring(source: Source) -> bool:
    """Return whether a module that is not empty has no docstring."""
    return bool(source.text.strip()) and not ast.get_docstring(source.tree)


def test_type_checkers_and_linter_are_silenced_only_in_adapters() -> None:
    assert [breach for source in sources(*ROOMS) for breach in checker_ignores(source)] == []


def test_every_listed_adapter_exists_and_has_an_ignore_comment() -> None:
    by_path = {source.path: source for source in sources(*ROOMS)}
    assert [path for path in ADAPTERS if not any(_IGNORE.search(text) for _, text in by_path[path].comments)] == []


def test_no_comment_marks_unfinished_work() -> None:
    assert [breach for source in sources(*ROOMS) for breach in unfinished(source)] == []


def test_library_code_does_not_print() -> None:
    assert [breach for source in sources(*ROOMS) for breach in prints(source)] == []


def test_no_handler_is_a_bare_except() -> None:
    assert [breach for source in sources(*ROOMS) for breach in bare_excepts(source)] == []


def test_every_module_has_a_docstring() -> None:
    assert [source.path for source in sources(*SHIPPED) if lacks_module_docstring(source)] == []


@pytest.mark.parametrize(
    "mark", ["type: ignore", "type:ignore[misc]", "pyright: ignore", "pyright: basic", "noqa: E501"]
)
def test_ignore_comment_is_detected(mark: str) -> None:
    assert checker_ignores(Source("kvbus/core/planted.py", f"x = 1  # {mark}\n"))


def test_ignore_marker_inside_a_string_is_allowed() -> None:
    assert not checker_ignores(Source("kvbus/core/pure.py", "x = '# type: ignore'\n"))


def test_todo_comment_is_detected() -> None:
    assert unfinished(Source("kvbus/planted.py", "x = 1  # TODO: later\n"))


def test_print_is_detected_except_in_the_cli() -> None:
    assert prints(Source("kvbus/runtime/planted.py", "def f():\n    print(1)\n")) == [
        "kvbus/runtime/planted.py:2: prints"
    ]
    assert prints(Source("kvbus/cli/planted.py", "print(1)\n")) == []


def test_a_bare_except_is_found() -> None:
    assert bare_excepts(Source("kvbus/planted.py", "try:\n    f()\nexcept:\n    pass\n"))
    assert not bare_excepts(Source("kvbus/planted.py", "try:\n    f()\nexcept OSError:\n    pass\n"))


def test_missing_module_docstring_is_found() -> None:
    assert lacks_module_docstring(Source("kvbus/planted.py", "x = 1\n"))
