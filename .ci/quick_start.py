"""Import every module of the installed kvbus, and run the README's quick start on free ports.

The arguments name optional packages that are not installed. The modules that need them are reported and left out.
"""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from pkgutil import walk_packages
from tempfile import TemporaryDirectory

from kvbus.errors import ConfigError
from kvbus.local.ports import free_base_port

README = Path(__file__).resolve().parent.parent / "README.md"


def import_modules(absent: list[str]) -> None:
    """Import each module, except those that need one of the packages ``absent``."""
    for package in map(import_module, ("kvbus", "kvbus_modes", "kvbus_storage")):
        for module in walk_packages(package.__path__, f"{package.__name__}.", onerror=lambda name: None):
            try:
                import_module(module.name.removesuffix(".__main__"))
            except (ModuleNotFoundError, ConfigError) as error:
                if (missing := getattr(error.__cause__ or error, "name", None)) not in absent:
                    raise
                print(f"{module.name} is left out, because it needs {missing}")


def run_quick_start(folder: str) -> None:
    """Run the section's commands and its program. Only the directory and the ports differ from the page."""
    port = free_base_port(3)
    text = README.read_text(encoding="utf-8").split("\n## Quick start\n")[1].split("\n## ")[0]
    text = re.sub(r"(?<=127\.0\.0\.1:)74(\d\d)", lambda found: str(port + int(found[1])), text)
    text = text.replace("cluster up", f"cluster up --base-port {port}").replace("/tmp/kv", f"{folder}/kv")
    commands = "\n".join(re.findall(r"^\$ ((?:kvbus|export) .*)", text, re.MULTILINE))
    program = text.split("```python\n")[1].split("```")[0]
    try:
        for command, expected in (["sh", "-ec", commands], "beer"), ([sys.executable, "-c", program], "beer, crisps"):
            output = subprocess.check_output(command, cwd=folder, text=True)
            if expected not in output:
                sys.exit(f"The quick start did not print {expected!r}:\n{output}")
    finally:
        subprocess.run(["kvbus", "cluster", "down", "--dir", f"{folder}/kv"], check=False)


if __name__ == "__main__":
    import_modules(sys.argv[1:])
    with TemporaryDirectory() as temporary:
        run_quick_start(temporary)
    print(f"The quick start works on Python {sys.version.split()[0]}.")
