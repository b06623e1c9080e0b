"""A trace function that counts the bytecodes and calls of each Python function."""

import asyncio
import selectors
import sys
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

# A node normally runs on uvloop, which has no bytecodes.
_NOT_COUNTED = (str(Path(__file__).parent), str(Path(asyncio.__file__).parent), selectors.__file__)


@dataclass(slots=True)
class Counts:
    """The work of one function, without that of the functions that it calls."""

    bytecodes: int = 0
    calls: int = 0

    def on_bytecode(self, frame: FrameType, event: str, argument: object) -> None:
        self.bytecodes += 1


class Tracer:
    """Counts the work of one side, which is either the nodes or the client."""

    def __init__(self, side: str) -> None:
        self._side = side
        self._functions = defaultdict[CodeType, Counts](Counts)
        self._is_enabled = False

    def reset(self, *, is_enabled: bool) -> None:
        """Set all counts to zero. Their objects remain, because the frames of other threads still refer to them."""
        self._is_enabled = is_enabled
        for counts in self._functions.values():
            counts.bytecodes = counts.calls = 0

    def run[Result](self, function: Callable[..., Result], *arguments: object, **keywords: object) -> Result:
        """Call ``function``, and count its work if this tracer is enabled."""
        sys.settrace(self.on_call if self._is_enabled else None)
        try:
            return function(*arguments, **keywords)
        finally:
            sys.settrace(None)

    def on_call(self, frame: FrameType, event: str, argument: object) -> Any:
        if frame.f_code.co_filename.startswith(_NOT_COUNTED):
            return None
        counts = self._functions[frame.f_code]
        counts.calls += 1
        frame.f_trace_lines, frame.f_trace_opcodes = False, True
        return counts.on_bytecode

    def totals(self) -> tuple[int, int]:
        """Return the bytecodes and the calls of all functions."""
        functions = self._functions.values()
        return sum(counts.bytecodes for counts in functions), sum(counts.calls for counts in functions)

    def calls_of(self, code: CodeType) -> int:
        return self._functions[code].calls

    def ledger(self, keys: int) -> list[str]:
        """Describe each function that runs at least one bytecode per key, the most expensive one first."""
        return [
            f"  {self._side:7}{counts.bytecodes / keys:8.0f} bytecodes {counts.calls / keys:6.2f} calls  "
            f"{code.co_qualname}  {'/'.join(Path(code.co_filename).parts[-2:])}"
            for code, counts in sorted(self._functions.items(), key=lambda item: -item[1].bytecodes)
            if counts.bytecodes >= keys
        ]
