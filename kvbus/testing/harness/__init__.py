"""The test harness: one interface for clusters of real processes and for simulated clusters."""

import sys

if sys.platform == "win32":
    raise ImportError("the test clusters of kvbus need Linux or macOS; on Windows, run the tests in WSL 2")
