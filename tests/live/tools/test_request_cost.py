"""The cost check on real nodes."""

import re
import shutil
import sys

from benchmarks.harness.processes import CHECKOUT, environment, module
from benchmarks.request_cost.table import PYTHON
from tests.programs import run_program


def test_wasted_loop_fails_the_check_only_on_the_python_of_the_table(tmp_path):
    def run(option):
        return run_program(*module("benchmarks.request_cost", option, "ap put x1"), cwd=tmp_path, env=environment())

    for folder in ("benchmarks", "kvbus"):
        shutil.copytree(CHECKOUT / folder, tmp_path / folder)
    update, machine = run("--update"), tmp_path / "kvbus/node/machine.py"
    machine.write_text(re.sub(r"    def step\(.*:\n", r"\g<0>        for _ in range(20): pass\n", machine.read_text()))
    check = run("--check")
    if sys.version.startswith(f"{PYTHON}."):
        assert (update.returncode, check.returncode) == (0, 1), update.stderr + check.stderr
        assert "ap put x1: the bytecodes changed" in check.stdout
    else:
        assert (update.returncode, check.returncode) == (2, 0)
        assert "is not checked" in check.stdout
