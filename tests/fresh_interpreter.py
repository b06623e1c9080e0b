"""The modules that a statement loads in a new Python process."""

import sys

from tests.programs import output_of


def loaded_by(statement: str) -> list[str]:
    """Run ``statement`` in a fresh interpreter and return the modules that it has loaded."""
    path = [entry for entry in sys.path if entry]
    code = f"import sys; sys.path[:] = {path!r}; before = set(sys.modules)\n{statement}\n"
    return output_of(sys.executable, "-c", code + "print(*sorted(set(sys.modules) - before))").split()
