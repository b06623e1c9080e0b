"""A node raises its open file limit to the hard limit, and reports an error if that is too low."""

import subprocess
import sys

from kvbus.runtime.open_files import MIN_OPEN_FILES
from tests.programs import run_program

RAISE = """
import resource, sys
from kvbus.runtime.open_files import raise_open_files_limit
resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]), int(sys.argv[2])))
raise_open_files_limit()
print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
"""


def raised(soft: int, hard: int) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", RAISE, str(soft), str(hard)]
    return run_program(*command)


def test_soft_limit_is_raised_to_the_hard_limit() -> None:
    assert raised(300, 700).stdout == "700\n"


def test_low_hard_limit_is_rejected_with_the_fix() -> None:
    refused = raised(100, MIN_OPEN_FILES - 1)
    assert refused.returncode == 1
    assert f"may have only {MIN_OPEN_FILES - 1} files open" in refused.stderr
    assert "ulimit -n" in refused.stderr
