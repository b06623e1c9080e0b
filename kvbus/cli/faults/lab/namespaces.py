"""The Linux namespaces that isolate a lab. The kernel destroys them and their contents when the command exits.

::

    kvbus lab                     the command that the user ran
     └ unshare                    dies with its parent (parent-death signal)
        └ python -m kvbus.cli.faults.lab first process of a PID namespace, dies with its parent
           ├ node n1 …            die with the PID namespace
           └ the user's command

The bridge, the devices and the nftables rules are in an anonymous network namespace. The data is on a tmpfs in a
private mount namespace. Nothing is created on the host, so no cleanup is needed, even after a SIGKILL of any of these
processes.
"""

import os
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Sequence
from select import select
from typing import NamedTuple

from kvbus.cli.faults.lab.network import BRIDGE_RULES, DATA_MOUNT
from kvbus.cli.output import Output
from kvbus.errors import ConfigError, KvbusError
from kvbus.local.process import module_command, module_environment
from kvbus.system.shell_quoting import shell_word

_ENTER = (
    *("setpriv", "--pdeathsig", "KILL"),
    *("unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"),
)
_PACKAGES = {
    "ip": "iproute2",
    "nft": "nftables",
    "mount": "mount",
    "nsenter": "util-linux",
    "setpriv": "util-linux",
    "unshare": "util-linux",
}
_ROOT = 0


class _Requirement(NamedTuple):
    """A command that tests one requirement of the lab, and the fix to suggest if it fails."""

    command: tuple[str, ...]
    needs: str
    fix: str


_REQUIREMENTS = (
    _Requirement(
        ("true",),
        "its own namespaces",
        "if this is a container, start it with --privileged; otherwise upgrade util-linux",
    ),
    _Requirement(
        ("mount", "--types", "tmpfs", "kvbus-lab", DATA_MOUNT), f"a tmpfs at {DATA_MOUNT}", "create that directory"
    ),
    _Requirement(
        ("ip", "link", "add", "kvbus-lab", "type", "bridge"),
        "a network bridge",
        "run modprobe bridge, or use a kernel with CONFIG_BRIDGE",
    ),
    _Requirement(
        ("ip", "link", "add", "kvbus-lab", "type", "veth"),
        "pairs of virtual network devices",
        "run modprobe veth, or use a kernel with CONFIG_VETH",
    ),
    _Requirement(
        ("nft", BRIDGE_RULES),
        "nftables rules on a bridge",
        "run modprobe nf_tables, or use a kernel with CONFIG_NF_TABLES_BRIDGE",
    ),
)


class LabKilled(KvbusError):
    """The lab was killed from outside."""


def run_in_namespaces(nodes: int, output: Output, command: Sequence[str]) -> int:
    """Run a lab with ``nodes`` nodes and return its exit status.

    The lab runs ``command``, or the built-in scenario if ``command`` is empty.

    Raises:
        ConfigError: This machine lacks a requirement, or the command was not found. Nothing was created.
        LabKilled: The lab was killed by a signal.
    """
    check_machine()
    # Append the scripts directory, so that the user's command finds kvbus even if sudo has reset PATH.
    path = os.pathsep.join((os.environ.get("PATH", os.defpath), sysconfig.get_path("scripts")))
    if command and shutil.which(command[0], path=path) is None:
        raise ConfigError(f"command {command[0]!r} not found; the usage is: kvbus lab --run -- PROGRAM ARGUMENTS…")
    if command:
        ignore_interrupts()
    lifeline, write_end = os.pipe()
    inside = module_command("kvbus.cli.faults.lab", str(lifeline), str(nodes), output.value, "--", *command)
    environment = {**module_environment(), "PATH": path}
    with subprocess.Popen((*_ENTER, *inside), env=environment, pass_fds=[lifeline]) as process:
        os.close(lifeline)
        code = process.wait()
    os.close(write_end)
    if code < 0:
        raise LabKilled(f"the lab was killed by {signal.Signals(-code).name}; it left nothing behind")
    return code


def check_enclosed(lifeline: int) -> None:
    """Exit if this process is outside the lab's namespaces, or if the outer ``kvbus lab`` process has exited.

    ``lifeline`` is the read end of a pipe that the outer process holds open. The parent-death signal alone is not
    enough, because the outer process may have died before that signal was set up.
    """
    if os.getpid() != 1:
        sys.exit("this module is internal; run kvbus lab instead")
    if select([lifeline], [], [], 0)[0]:
        sys.exit(1)
    os.close(lifeline)


def ignore_interrupts() -> None:
    """Ignore Ctrl-C in this process, and let the other foreground processes handle it.

    This uses a handler that does nothing, because a child process would inherit ``SIG_IGN``.
    """
    signal.signal(signal.SIGINT, lambda number, frame: None)


def check_machine() -> None:
    """Raise ``ConfigError`` if this machine cannot run a lab. The check creates only short-lived namespaces."""
    check_user(sys.platform, os.geteuid())
    check_tools(os.environ.get("PATH", os.defpath))
    for requirement in _REQUIREMENTS:
        process = subprocess.run((*_ENTER, *requirement.command), capture_output=True, text=True, check=False)
        if process.returncode:
            stderr = " ".join(process.stderr.split())
            raise ConfigError(
                f"kvbus lab needs {requirement.needs}: {requirement.fix} "
                f"(`{requirement.command[0]}` reported: {stderr})"
            )


def check_user(platform: str, user: int) -> None:
    """Raise ``ConfigError`` unless the platform has network namespaces and the user may create them."""
    if platform != "linux":
        raise ConfigError("kvbus lab needs Linux network namespaces; run it on Linux, for example in a virtual machine")
    if user != _ROOT:
        again = f"sudo {shell_word(sys.executable)} -m kvbus lab"
        raise ConfigError(f"kvbus lab needs root for its network namespaces; run: {again}")


def check_tools(path: str) -> None:
    """Raise ``ConfigError`` unless all required tools are on ``path``, which has the format of the PATH variable."""
    missing = [tool for tool in _PACKAGES if shutil.which(tool, path=path) is None]
    if missing:
        packages = " ".join(dict.fromkeys(_PACKAGES[tool] for tool in missing))
        raise ConfigError(
            f"kvbus lab cannot find {', '.join(missing)} on the PATH (is /usr/sbin on it?); "
            f"install it, on Debian or Ubuntu with: apt-get install {packages}"
        )
