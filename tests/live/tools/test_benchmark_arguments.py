"""A benchmark that has no options rejects arguments instead of running for minutes without them."""

import subprocess

from benchmarks.harness.processes import CHECKOUT, environment, module


def test_benchmark_rejects_an_unknown_option():
    command = [*module("benchmarks.replica_set"), "--rounds", "1"]
    result = subprocess.run(command, cwd=CHECKOUT, env=environment(), capture_output=True, text=True, check=False)
    assert (result.returncode, result.stdout) == (2, "")
    assert "unrecognized arguments: --rounds 1" in result.stderr
