"""Build the Node.js, C and Java clients, or skip the tests if a toolchain is missing."""

import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from shutil import copyfile, which

import pytest

from tests.programs import output_of, run_program

NODE_FOLDER = Path(__file__).parent / "node"
_SOURCE = Path(__file__).parent / "c" / "client.c"
_LIBRARIES = ("libzmq", "libcbor")
_JAVA_FOLDER = Path(__file__).parent / "java"
_JARS = [
    Path(f"/usr/share/java/{name}.jar")
    for name in ("jzmq", "jackson-core", "jackson-annotations", "jackson-databind", "jackson-dataformat-cbor")
]
_OLDEST_NODE = 26
# This is below the test timeout, so that a hanging installation causes a skip instead of a failure.
_INSTALL_TIMEOUT_SECONDS = 90
_WARNINGS = ("-std=c11", "-Wall", "-Wextra", "-Werror")


def node_command(folder: Path = NODE_FOLDER, package: str = "zeromq") -> list[str]:
    """Install the Node.js client's locked packages and return its command. Skip the test if that fails."""
    _need("node", "nodejs")
    version = output_of("node", "--version")
    found = re.match(r"v(\d+)\.", version)
    if found is None or int(found[1]) < _OLDEST_NODE:
        pytest.skip(f"node is {version}: install {_OLDEST_NODE} or newer")
    lock, installed = folder / "package-lock.json", folder / "node_modules" / ".installed-lock.json"
    if not installed.exists() or installed.read_bytes() != lock.read_bytes():
        _need("npm", "npm")
        _install(folder, package)
        copyfile(lock, installed)
    return ["node", str(folder / "driver.mjs")]


def _install(folder: Path, package: str) -> None:
    for command in (
        ["npm", "ci", "--no-audit", "--no-fund", "--loglevel=error"],
        # Install scripts are disabled, so this checks that a prebuilt binary exists for this machine.
        ["node", "--eval", f"require('{package}')"],
    ):
        complaint = _complaint(command, folder)
        if complaint is not None:
            pytest.skip(f"{' '.join(command)} in {folder} failed; fix that first:\n{complaint}")


def _complaint(command: Sequence[str], folder: Path) -> str | None:
    """Run a command and return its error output, or None if it succeeded."""
    try:
        done = run_program(*command, cwd=folder, timeout=_INSTALL_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        return f"it took longer than {_INSTALL_TIMEOUT_SECONDS} s"
    return done.stderr[-2000:] if done.returncode else None


def c_command(folder: Path) -> list[str]:
    """Compile the C client into ``folder`` and return its command; skip where a compiler or a library is missing."""
    _need("cc", "gcc and libc6-dev")
    _need("pkg-config", "pkg-config")
    flags = run_program("pkg-config", "--cflags", "--libs", *_LIBRARIES)
    if flags.returncode:
        pytest.skip(f"install {' and '.join(_LIBRARIES)} (Debian: libzmq3-dev, libcbor-dev): {flags.stderr.strip()}")
    program = folder / "client"
    compile_it = ["cc", *_WARNINGS, "-O1", str(_SOURCE), *flags.stdout.split(), "-o", str(program)]
    output_of(*compile_it)
    return [str(program)]


def java_command(folder: Path) -> list[str]:
    """Compile the Java client into ``folder`` and return its command; skip where the JDK or a library is missing."""
    _need("javac", "default-jdk-headless")
    if not all(jar.exists() for jar in _JARS):
        pytest.skip("install Debian's libzmq-java, libjackson2-databind-java and libjackson2-dataformat-cbor")
    class_path = ":".join(map(str, [folder, *_JARS]))
    compile_it = ["javac", "-cp", class_path, "-d", str(folder), *map(str, _JAVA_FOLDER.glob("*.java"))]
    output_of(*compile_it)
    return ["java", "-cp", class_path, "Driver"]


def _need(program: str, package: str) -> None:
    if which(program) is None:
        pytest.skip(f"there is no {program}: install it (Debian: {package})")
