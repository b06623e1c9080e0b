"""The cost of a statement in a new Python process."""

from __future__ import annotations

import json
import sys

from tests.programs import output_of


def run(statement: str) -> tuple[float, list[str]]:
    """Run ``statement`` in a fresh interpreter and return its CPU seconds and the loaded modules."""
    code = (
        "import json, sys, time\n"
        "start = time.process_time()\n"
        f"{statement}\n"
        "json.dump([time.process_time() - start, sorted(sys.modules)], sys.stdout)"
    )
    path = [entry for entry in sys.path if entry]
    code = f"import sys; sys.path[:] = {path!r}\n{code}"
    seconds, modules = json.loads(output_of(sys.executable, "-c", code))
    return seconds, modules
