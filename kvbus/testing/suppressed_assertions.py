"""Fails a test whose own assertion the block of a job has suppressed, as it suppresses every ``Exception``."""

from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from traceback import walk_tb
from types import FrameType

from kvbus.client.jobs.block_failures import leaves_of, observers


@contextmanager
def raising_suppressed_assertions(test_file: Path) -> Generator[None]:
    """Raise the first such assertion at the end. One of the application is an ordinary failure of its job."""
    suppressed: list[BaseException] = []
    observers.append(observer := suppressed.append)
    try:
        yield
    finally:
        observers.remove(observer)
    for failure in suppressed:
        for error in leaves_of(failure):
            if isinstance(error, AssertionError) and _is_from_test(error, test_file):
                error.add_note("The block of a job has suppressed this error, and the test has continued.")
                raise error


def _is_from_test(error: AssertionError, test_file: Path) -> bool:
    frames = [frame for frame, _ in walk_tb(error.__traceback__) if not _is_assertion_helper(frame)]
    # pytest adds this name to the modules whose assertions it rewrites, such as ``conftest.py``.
    return any("@pytest_ar" in each.f_globals or Path(each.f_code.co_filename) == test_file for each in frames[-1:])


def _is_assertion_helper(frame: FrameType) -> bool:
    """Return whether a frame asserts for its caller, as ``assertEqual`` and ``assert_called`` do."""
    names = {*frame.f_globals, *frame.f_locals}
    return frame.f_globals.get("__package__") == "unittest" or not names.isdisjoint(("__unittest", "__tracebackhide__"))
