"""The process that measures the cases of one mode: ``python -m benchmarks.request_cost.trial MODE PORT CASE…``.

It keeps its files in the working directory, prints a JSON line for each case, and exits when its input is closed.
"""

import faulthandler
import json
import os
import sys
import traceback
from pathlib import Path
from threading import Thread

from benchmarks.request_cost.lockstep import Lockstep
from benchmarks.request_cost.table import CASES

_CASE_LIMIT_SECONDS = 180
"""The real time after which a hung case prints its stacks and fails. A case needs about a second of CPU time."""


def _run(mode: str, base_port: str, *selected: str) -> None:
    faulthandler.dump_traceback_later(_CASE_LIMIT_SECONDS, exit=True)
    lockstep = Lockstep()
    lockstep.install()
    # These modules import kvbus, which must find the virtual clock.
    from benchmarks.request_cost.cluster import Cluster
    from benchmarks.request_cost.workload import Workload

    cluster = Cluster(lockstep, mode, Path.cwd() / mode, int(base_port))
    workload = Workload(lockstep, cluster.addresses)
    # A case depends on the data that earlier cases have written, so those run even if they are not selected.
    cases = [case for case in CASES if case.startswith(mode)]
    for case in cases[: cases.index(selected[-1]) + 1]:
        faulthandler.dump_traceback_later(_CASE_LIMIT_SECONDS, exit=True)
        cost, ledger = workload.measure(case)
        if case in selected:
            print(json.dumps([case, cost, ledger]), flush=True)


def _exit_with_parent() -> None:
    sys.stdin.read()
    os._exit(1)


if __name__ == "__main__":
    Thread(target=_exit_with_parent, daemon=True).start()
    # A normal exit could block, because the nodes' sockets are still open.
    try:
        _run(*sys.argv[1:])
    except Exception:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)
