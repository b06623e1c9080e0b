"""Counts the bytecodes and steps of a node's main thread. Python imports this module from PYTHONPATH at start-up.

SIGUSR1 starts counting, and SIGUSR2 stops it. After each signal, the process writes its counts to a file that is named
after its id and the signal, in the directory that ``BENCHMARK_PROBE`` names.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Any

_bytecodes = Counter[str]()
_calls = Counter[str]()


def _on_call(frame: FrameType, event: str, argument: object) -> Any:
    frame.f_trace_opcodes, frame.f_trace_lines = True, False
    _calls[frame.f_code.co_qualname] += 1
    return _on_bytecode


def _on_bytecode(frame: FrameType, event: str, argument: object) -> Any:
    if event == "opcode":
        _bytecodes[frame.f_code.co_qualname] += 1
    return _on_bytecode


def _on_signal(number: int, frame: FrameType | None) -> None:
    sys.settrace(None)
    result = Path(os.environ["BENCHMARK_PROBE"], f"{os.getpid()}-{number}.json")
    partial = result.with_suffix(".partial")
    partial.write_text(json.dumps({"bytecodes": _bytecodes, "calls": _calls}), encoding="utf-8")
    partial.replace(result)
    _bytecodes.clear()
    _calls.clear()
    if number == signal.SIGUSR1:
        sys.settrace(_on_call)


signal.signal(signal.SIGUSR1, _on_signal)
signal.signal(signal.SIGUSR2, _on_signal)
