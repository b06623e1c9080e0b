"""The adapter for lupa, which has no type annotations."""

from collections.abc import Callable, Iterable, Mapping
from importlib import import_module
from typing import Any, NoReturn, Protocol

_lupa: Any = import_module("lupa.lua51")


class Table(Protocol):
    """A Lua table. Only ``items`` reads it, because indexing would run the script's metamethods."""

    def items(self) -> Iterable[tuple[object, object]]: ...

    def __setitem__(self, key: object, value: object, /) -> None: ...


class State:
    """A new Lua 5.1 interpreter with its own globals and its own heap."""

    def __init__(self) -> None:
        self._runtime = _lupa.LuaRuntime(
            encoding=None, register_eval=False, register_builtins=False, attribute_filter=_deny, max_memory=0
        )

    def execute(self, code: bytes, *arguments: object) -> Any:
        """Run trusted code, which may be bytecode."""
        return self._runtime.execute(code, *arguments)

    def limit_memory(self, limit_bytes: int) -> None:
        """Set the size of the heap above which allocations fail. 0 removes the limit."""
        self._runtime.set_max_memory(limit_bytes)

    def table(self, items: Mapping[Any, object] | list[Any]) -> Table:
        table: Table = self._runtime.table_from(items)
        return table


lua_type: Callable[[object], str | None] = _lupa.lua_type
"""Returns ``table``, ``function``, ``thread`` or ``userdata``, or None for a value that has become a Python value."""


def _deny(_object: object, _name: object, _is_setting: bool) -> NoReturn:
    raise AttributeError("scripts cannot use Python objects")
