"""``python -m tests.scripts [FILE...]`` rewrites the output in the given scripts, or in all of them."""

import sys
from pathlib import Path

from tests.scripts.runner import SCRIPTS, run

for script in [Path(name).resolve() for name in sys.argv[1:]] or SCRIPTS:
    if (text := run(script)) != script.read_text(encoding="utf-8"):
        script.write_text(text, encoding="utf-8")
        print(f"Rewrote {script}. Read the new output, because a wrong result can be recorded too.")
