"""Running the code of an earlier commit."""

import os
import subprocess
import sys

from tests.tidy.tree import CHECKOUT


def extract(commit, source):
    """Write the files of ``commit`` into the new directory ``source``."""
    source.mkdir()
    archive = subprocess.run(["git", "archive", commit], cwd=CHECKOUT, capture_output=True, check=False)
    assert archive.returncode == 0, f"this test needs a clone that has commit {commit}: {archive.stderr.decode()}"
    subprocess.run(["tar", "-x"], cwd=source, input=archive.stdout, check=True)


def run_python_with(source, *arguments):
    """Run Python with the packages in ``source``, and return its output."""
    environment = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join(map(str, (source, source / "modes", source / "storage"))),
    }
    return subprocess.check_output([sys.executable, *arguments], cwd=source, env=environment, text=True)


def run_code_of(source, arguments):
    return run_python_with(source, "-m", "kvbus", *arguments)
