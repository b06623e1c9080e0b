"""Runs collected tests in a forked process, because a mutation can corrupt any state, loop forever or fill memory."""

import faulthandler
import json
import os
import resource
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

import pytest
from _pytest.runner import runtestprotocol

from tests.mutation.operators import Switches

_MEMORY_BYTES = 3 << 30
_BLOCKED_SECONDS, _BLOCKED_CPU_SECONDS = 20, 0.002
"""A test is blocked if it uses so little CPU time for so long. A test at the lowest priority still gets more."""
_MAX_TEST_SECONDS = 120
"""The limit for a blocked test that polls, or whose main thread handles no signal."""


class Pass(NamedTuple):
    """The CPU time of a test that has passed, and the mutations that would have made a difference in it."""

    seconds: float
    reached: list[str]


def run_until_failure(
    tests: Sequence[pytest.Item], cpu_seconds: Callable[[pytest.Item], float], switches: Switches, mutation: str | None
) -> list[Pass]:
    """Run the tests with ``mutation`` turned on, and return those before the first that fails or exceeds a limit."""
    with tempfile.TemporaryFile("w+") as results:
        if (child := os.fork()) == 0:
            try:
                switches.active = mutation
                for each in _passes(tests, cpu_seconds, switches):
                    print(json.dumps(each), file=results, flush=True)
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(0)
        try:
            os.waitpid(child, 0)
        finally:
            # The group also contains the processes that a test has started.
            with suppress(ProcessLookupError):
                os.killpg(child, signal.SIGKILL)
        results.seek(0)
        return [Pass(*json.loads(line)) for line in results]


def _passes(
    tests: Sequence[pytest.Item], cpu_seconds: Callable[[pytest.Item], float], switches: Switches
) -> Iterator[Pass]:
    os.setpgid(0, 0)
    nowhere = os.open(os.devnull, os.O_WRONLY)
    resource.setrlimit(resource.RLIMIT_AS, (_MEMORY_BYTES, _MEMORY_BYTES))
    for test, following in zip(tests, [*tests[1:], None], strict=False):
        switches.reached.clear()
        started = time.process_time()
        # This timer's signal ends the process.
        signal.setitimer(signal.ITIMER_PROF, cpu_seconds(test))
        _exit_if_blocked(-inf)
        faulthandler.dump_traceback_later(_MAX_TEST_SECONDS, exit=True, file=nowhere)
        if any(report.failed for report in runtestprotocol(test, log=False, nextitem=following)):
            return
        yield Pass(time.process_time() - started, sorted(switches.reached))


def _exit_if_blocked(earlier_cpu_seconds: float) -> None:
    if (cpu_seconds := time.process_time()) < earlier_cpu_seconds + _BLOCKED_CPU_SECONDS:
        os._exit(0)
    signal.signal(signal.SIGALRM, lambda *_: _exit_if_blocked(cpu_seconds))
    signal.alarm(_BLOCKED_SECONDS)
