"""Run the commands and programs of the README and the tutorials in their printed order, and compare their output.

Without arguments, each reading runs in a copy of the checkout, and has only the packages that it installs itself. The
guide "Building an application" then runs in an empty directory, with the installed packages.
``--installed [PACKAGE...]`` checks the installed kvbus instead: it imports every module, except those that need one of
the named packages, and runs the README's quick start. Only the directories and the ports differ from the pages.
"""

import os
import pty
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from pkgutil import walk_packages
from tempfile import TemporaryDirectory
from textwrap import indent
from time import monotonic, sleep

from kvbus.errors import ConfigError
from kvbus.local.ports import free_base_port

CHECKOUT = Path(__file__).resolve().parent.parent
READINGS = (("README.md",), ("docs/getting-started/tutorial.md", "docs/getting-started/shop.md"))
"""The pages that a reader follows in one shell. Both tutorials install the same packages."""
APPLICATION_GUIDE = "docs/guides/building-an-application.md"
OWN_CI_STEP = ("make test",)
"""The commands that .ci/run runs by themselves."""
INSTALLATION = ("python3 -m venv", "pip ", "make ")
REPEAT_SECONDS = 30
_NOT_IN_CHECKOUT = shutil.ignore_patterns(".git", ".venv", ".*cache", "__pycache__", "build", "node_modules")
# Clocks, contexts, revisions, sizes, times, versions, the place of the manual and the widths of tables.
_VARYING = re.compile(r"D\(.*\)|--ctx \S+|(rev|revision is) \d+|\d+ bytes|[\d.]+\.\d+|\S*(?=docs/)|─+")
# Colours, and progress that a carriage return overwrites.
_TERMINAL_CONTROL = re.compile(r"^.*\r|\x1b\[[\d;?]*[a-zA-Z]", re.MULTILINE)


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


class Terminal:
    """A shell in ``folder`` whose output goes to a terminal, and whose variables last from command to command."""

    def __init__(self, folder: Path, path: list[str]) -> None:
        self.folder = folder
        self._job_groups: list[int] = []
        inherited = {name: each for name, each in os.environ.items() if not name.startswith(("KVBUS_", "PYT", "VIRT"))}
        self._environ = inherited | {"PATH": os.pathsep.join(path), "TERM": "xterm", "COLUMNS": "300"}

    def run(self, command: str) -> tuple[int, str]:
        """Return the exit status and the output of a command."""
        saved, output = self.folder.with_name("environment"), b""
        script = f"set -a; trap 'env -0 > \"$0\"' EXIT\n{command}"
        is_job = " & " in command
        screen, device = pty.openpty()
        with subprocess.Popen(
            ["bash", "-c", script, saved], cwd=self.folder, env=self._environ,
            stdin=subprocess.DEVNULL, stdout=device, stderr=device, process_group=0 if is_job else None,
        ) as shell:  # fmt: skip
            os.close(device)
            if is_job:
                self._job_groups.append(shell.pid)
            # Linux reports the end of a terminal's output as an error.
            with suppress(OSError):
                while chunk := os.read(screen, 65536):
                    output += chunk
        os.close(screen)
        self._environ = dict(each.split("=", 1) for each in saved.read_text(encoding="utf-8").split("\0") if each)
        return shell.returncode, _TERMINAL_CONTROL.sub("", output.decode().replace("\r\n", "\n"))

    def stop_jobs(self) -> None:
        """Kill the programs that commands have left in the background."""
        for group in self._job_groups:
            with suppress(ProcessLookupError):
                os.killpg(group, signal.SIGKILL)


def check_excerpt(code: str, path: str) -> None:
    """Exit unless the checkout's file ``path`` contains ``code``, at any indentation."""
    source = (CHECKOUT / path).read_text(encoding="utf-8")
    if not any(indent(code, " " * width) in source for width in (0, 4, 8)):
        sys.exit(f"{path} does not contain the lines that the page shows:\n{code}")


def steps(page: str, folder: Path) -> Iterator[tuple[str, str]]:
    """Yield each command of a page with its printed output. Each program is first saved in ``folder``."""
    blocks = re.findall(r"^```([\w ./]*)\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    for (language, code), (_, following) in pairwise([*blocks, ("", "")]):
        if language == "console":
            yield from re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", code, re.MULTILINE)
        elif language.startswith("python "):
            check_excerpt(code, path := language.removeprefix("python "))
            if f"Save this as *{Path(path).name}*:" in page:
                (folder / Path(path).name).write_text(code, encoding="utf-8")
        elif language != "python":
            sys.exit(f"This check cannot run a block in the language {language!r}; use console or python.")
        elif named := re.search(r"^\$ .* (\w+\.py)$", following, re.MULTILINE):
            (folder / named[1]).write_text(code, encoding="utf-8")
        else:
            (folder.parent / "example.py").write_text(code, encoding="utf-8")
            # The comment after a print shows its output, which a remark may follow.
            printed = re.findall(r"print\(.*\)  # (.*?)(?:, and .*)?$", code, re.MULTILINE)
            yield f"python {shlex.quote(str(folder.parent / 'example.py'))}", "\n".join(printed)


def matches(expected: str, output: str) -> bool:
    """Return whether ``output`` is the expected text, in which … stands for anything. A page may omit all output."""
    wanted, printed = (" ".join(_VARYING.sub("", text).split()) for text in (expected or "…", output))
    return re.fullmatch(".*".join(re.escape(part.strip()) for part in wanted.split("…")), printed) is not None


def check_step(terminal: Terminal, command: str, expected: str) -> None:
    """Run one command, and exit unless it ends as the page shows."""
    print(f"$ {command}", flush=True)
    status, output = terminal.run(command)
    give_up_at = monotonic() + REPEAT_SECONDS
    while "# repeat" in command and not matches(expected, output) and monotonic() < give_up_at:
        status, output = terminal.run(command)
    # The README's test is meant to find a stale read.
    should_fail = expected.startswith("kvbus: ") or command.endswith(" test_cart.py") or "# fails" in command
    if bool(status) != should_fail or not matches(expected, output):
        sys.exit(f"The command exited with status {status}. The page shows:\n{expected}\nIt printed:\n{output}")
    if wait := re.search(r"links go down within (\d+) s", expected):
        sleep(int(wait[1]) + 1)


def run_page(page: str, *, is_installed: bool) -> None:
    """Run a page's steps in a new directory, and stop the programs that they have started."""
    path = os.get_exec_path()
    with TemporaryDirectory() as temporary:
        folder, port = Path(temporary, "checkout"), free_base_port(4)
        if is_installed:
            folder.mkdir()
            path = [str(Path(sys.executable).parent), *path]
        else:
            shutil.copytree(CHECKOUT, folder, ignore=_NOT_IN_CHECKOUT)
            path = [each for each in path if not Path(each).with_name("pyvenv.cfg").exists()]
        page = re.sub(r"(?<=127\.0\.0\.1:)74(\d\d)", lambda found: str(port + int(found[1])), page)
        # The tutorials' servers take the ports of a fourth node.
        page = re.sub(r"\b800([12])\b", lambda found: str(port + 30 + int(found[1])), page)
        page = page.replace("cluster up", f"cluster up --base-port {port}").replace("/tmp/kv", f"{temporary}/kv")
        terminal = Terminal(folder, path)
        try:
            for command, expected in steps(page, folder):
                if not command.startswith(INSTALLATION if is_installed else OWN_CI_STEP):
                    check_step(terminal, command, expected)
        finally:
            terminal.stop_jobs()
            for name in ("kv", "kv-shop", "kv-helpdesk"):
                if Path(temporary, name).exists():
                    terminal.run(f"kvbus cluster down --dir {temporary}/{name}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--installed"]:
        import_modules(sys.argv[2:])
        readme = (CHECKOUT / "README.md").read_text(encoding="utf-8")
        run_page(readme.split("\n## Quick start\n")[1].split("\n## ")[0], is_installed=True)
        print(f"The quick start works on Python {sys.version.split()[0]}.")
    elif sys.argv[1:]:
        sys.exit(f"Usage: {sys.argv[0]} [--installed [PACKAGE...]]")
    else:
        for names in READINGS:
            run_page("".join((CHECKOUT / name).read_text(encoding="utf-8") for name in names), is_installed=False)
            print(f"Every command of {' and '.join(names)} runs as it is printed.")
        run_page((CHECKOUT / APPLICATION_GUIDE).read_text(encoding="utf-8"), is_installed=True)
        print(f"Every command of {APPLICATION_GUIDE} runs as it is printed.")
