"""Install the package versions in requirements.lock and show the progress.

``packages.py run`` installs only the runtime dependencies. ``packages.py all`` also installs the development tools.
``packages.py kubernetes`` adds the large packages that only the Kubernetes tests need.
``packages.py docs`` adds the tools that build the documentation site.
"""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
_STEPS = ("Collecting ", "Processing ", "Requirement already satisfied", "Ignoring ")


def locked(text: str) -> dict[str, str]:
    """Return each package's entry in a lock file, by name. An entry has the version, hashes and "via" comment.

    A package whose version depends on the Python version has several entries, which are joined.
    """
    entries: dict[str, str] = {}
    for block in re.split(r"^(?=\w)", text, flags=re.MULTILINE)[1:]:
        name = re.split("[=; ]", block)[0]
        entries[name] = entries.get(name, "") + block
    return entries


def needed(lock: dict[str, str], pyproject: str, selection: str = "run") -> list[str]:
    """Return the names of the packages for one selection, such as ``run``, including transitive dependencies."""
    project = tomllib.loads(pyproject)
    extras, groups = project["project"]["optional-dependencies"], project["dependency-groups"]
    runtime = [*project["build-system"]["requires"], *project["project"]["dependencies"], *extras["speed"], "editables"]
    # On Python 3.15, rocksdict has no wheel, and building it needs Rust. The test files that use it are skipped.
    rocks = extras["rocks"] if sys.version_info < (3, 15) else []
    requirements = {
        "run": runtime,
        "all": [*runtime, *extras["gateway"], *rocks, *extras["s3"], *groups["dev"]],
        "docs": groups["docs"],
        "kubernetes": groups["kubernetes"],
    }[selection]
    found = {re.split(r"[^\w.-]", each)[0] for each in requirements}
    parents = {
        name: set(re.findall(r"^    #(?: via|  ) ([\w.-]+)", block, re.MULTILINE)) for name, block in lock.items()
    }
    while more := {name for name in lock if name not in found and parents[name] & found}:
        found |= more
    return sorted(found)


def install(blocks: list[str], *, compiles: bool) -> int:
    """Install these packages with pip. The output of pip is shown only if it fails."""
    is_watched = sys.stdout.isatty()
    chosen = Path(sys.prefix) / "packages.txt"
    chosen.write_text("".join(blocks), encoding="utf-8")
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", "install", "--progress-bar", "off"]
    command.append("--compile" if compiles else "--no-compile")
    said: list[str] = []
    done, step = 0, ""
    print(f"Installing {len(blocks)} packages", end="" if is_watched else "\n", flush=True)
    with subprocess.Popen(
        [*command, "--no-deps", "--require-hashes", "-r", str(chosen)],
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
    ) as pip:  # fmt: skip
        for line in pip.stdout or ():
            said.append(line)
            done += line.startswith(_STEPS)
            if is_watched:
                step = "unpacking" if step == "unpacking" or line.startswith("Installing") else f"{done} fetched"
                print(f"\rInstalling {len(blocks)} packages: {step}   ", end="", flush=True)
    if is_watched:
        print()
    if pip.returncode:
        print("".join(said), end="", file=sys.stderr)
    return pip.returncode


if __name__ == "__main__":
    packages = locked((ROOT / "requirements.lock").read_text(encoding="utf-8"))
    names = needed(packages, (ROOT / "pyproject.toml").read_text(encoding="utf-8"), sys.argv[1])
    # Most modules of the tools are never imported, and compiling them takes longer than installing them.
    sys.exit(install([packages[name] for name in names], compiles=sys.argv[1] == "run"))
