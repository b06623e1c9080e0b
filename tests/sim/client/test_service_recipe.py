"""The FastAPI example passes its own simulated test, and fails it without ``retry_writes``."""

import sys

import pytest

from tests.programs import run_program
from tests.tidy.tree import CHECKOUT

pytestmark = pytest.mark.tier("nightly")


@pytest.mark.parametrize("retry_writes", [True, False])
def test_the_service_needs_only_retry_writes_to_survive_random_faults(tmp_path, retry_writes):
    program = (CHECKOUT / "examples/test_device_service.py").read_text("utf-8")
    (tmp_path / "test_service.py").write_text(program.replace("retry_writes=True", f"retry_writes={retry_writes}"))
    run = run_program(sys.executable, "-m", "pytest", "-x", "--kvbus-seeds", "1-8", cwd=tmp_path, timeout=110)
    assert ("8 passed" if retry_writes else "RequestTimeout") in run.stdout, run.stdout
