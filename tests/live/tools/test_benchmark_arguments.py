"""A benchmark that has no options rejects arguments instead of running for minutes without them."""

from benchmarks.harness.processes import CHECKOUT, environment, module
from tests.programs import run_program


def test_benchmark_rejects_an_unknown_option():
    command = [*module("benchmarks.replica_set"), "--rounds", "1"]
    result = run_program(*command, cwd=CHECKOUT, env=environment())
    assert (result.returncode, result.stdout) == (2, "")
    assert "unrecognized arguments: --rounds 1" in result.stderr
