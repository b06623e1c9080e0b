"""The command provider, which starts and stops nodes with two user-supplied commands.

The commands typically wrap Terraform, SSH or a cloud provider's CLI. They receive all input in the environment
variables that a node itself reads, so ``docker run -e KVBUS_NODE__NAME -e KVBUS_CLUSTER__JOIN …`` needs nothing else. A
command may be called twice for the same node, because the autoscaler cannot know what the command has done.
"""

import json
import os
import shlex
import subprocess
from collections.abc import Sequence
from shutil import which
from tempfile import TemporaryFile

from kvbus.autoscale.providers import oldest_removable_member
from kvbus.autoscale.view import View
from kvbus.config.data_centres import least_populated_dc
from kvbus.errors import ConfigError, KvbusError

_TIMEOUT_SECONDS = 1800.0


class CommandFailed(KvbusError):
    """A user-supplied command failed."""


class CommandProvider:
    """Runs the command lines ``add`` and ``remove``, without a shell."""

    def __init__(self, add: str, remove: str) -> None:
        self._add, self._remove = _parse_command(add), _parse_command(remove)
        self._requested = self._withdrawn = ""
        self._removed = set[str]()

    def new_name(self, view: View) -> str:
        """Return the newest member's name prefix followed by the next number. Numbers are never reused."""
        prefix, numbers = _numbers(view)
        return f"{prefix}{max(numbers, default=0) + 1}"

    def add(self, name: str, view: View) -> None:
        """Run the command that starts a node."""
        self._requested = name
        _run(self._add, name, view)
        self._withdrawn = ""

    def starting(self, view: View) -> Sequence[str]:
        """Return the most recently requested node, unless it has become a member.

        A restarted controller has forgotten this node. Its next scale-out step requests the same name again.
        """
        if any(member.name == self._withdrawn for member in view.current):
            return [self._withdrawn]
        is_member = any(member.name == self._requested for member in view.members)
        return [self._requested] if self._requested and not is_member else []

    def withdraw(self, name: str, view: View) -> bool:
        """Run the command that stops a node. The next request uses the same name."""
        _run(self._remove, name, view)
        self._requested, self._withdrawn = "", name
        return True

    def choose_node_to_remove(self, view: View, keep: int) -> str:
        """Choose the oldest member of the largest rack, after the first ``keep``."""
        return oldest_removable_member(view, keep)

    def left(self, view: View) -> Sequence[str]:
        """Return the most recently decommissioned node, and that of each rack, unless this provider has removed them.

        Nodes that left earlier need not be listed, because they were removed before these nodes left.
        """
        prefix, numbers = _numbers(view)
        newest = [f"{prefix}{number}" for number in sorted(numbers) if view.has_left(f"{prefix}{number}")][-1:]
        if len(racks := view.racks) > len({dc for dc, _ in racks}):
            former = {(each.dc, each.rack): each.name for each in view.members if each.is_gone}
            newest += [name for rack, name in former.items() if rack in racks and view.has_left(name)]
        return [name for name in dict.fromkeys(newest) if name not in self._removed]

    def remove(self, name: str, view: View) -> None:
        """Run the command that stops a node."""
        _run(self._remove, name, view)
        self._removed.add(name)


def _parse_command(command: str) -> list[str]:
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"{command!r} is not a valid command line: {error}") from error
    if not words:
        raise ConfigError("provider command requires both add-command and remove-command")
    if which(words[0]) is None:
        raise ConfigError(f"{words[0]} was not found or is not executable; check its path and permissions")
    return words


def _numbers(view: View) -> tuple[str, list[int]]:
    """Return the newest member's name without its number, and the numbers of all names with that prefix."""
    newest = next(member.name for member in reversed(view.members) if not member.is_witness)
    prefix = newest.rstrip("0123456789")
    if prefix == newest:
        prefix = f"{newest}-"
    rest = [member.name.removeprefix(prefix) for member in view.members if member.name.startswith(prefix)]
    return prefix, [int(each) for each in rest if each.isdecimal()]


def _run(command: Sequence[str], name: str, view: View) -> None:
    """Run a command for the node ``name``.

    Raises:
        CommandFailed: The command cannot be started, exits with an error or times out.
    """
    addresses = [member.client for member in view.staying if member.client is not None and member.name != name]
    variables = {
        "KVBUS_NODE__NAME": name,
        "KVBUS_CLUSTER__JOIN": json.dumps(addresses),
        "KVBUS_CONNECT": ",".join(addresses),
    }
    if len(view.dcs) > 1:
        variables["KVBUS_NODE__DC"] = least_populated_dc(
            (member.dc for member in view.staying if member.name != name), view.dcs
        )
    dc = variables.get("KVBUS_NODE__DC")
    sizes = {rack: len(members) for (rack_dc, rack), members in view.racks.items() if dc in (None, rack_dc)}
    if len(sizes) > 1:
        # This is no node setting, because only the command knows whether it can start a node in that rack.
        variables["KVBUS_RACK"] = min(sizes, key=sizes.__getitem__)
    # Capture the output in a file. A node that the command starts could inherit a pipe and keep it open after the
    # command has exited.
    with TemporaryFile() as output:
        try:
            process = subprocess.run(
                command,
                env={**os.environ, **variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                timeout=_TIMEOUT_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise CommandFailed(f"{command[0]} for {name} did not finish within {_TIMEOUT_SECONDS:.0f} s") from error
        except OSError as error:
            raise CommandFailed(
                f"{command[0]} cannot be run: {error.strerror}; a script has to begin with a line such as #!/bin/sh"
            ) from error
        if process.returncode:
            output.seek(0)
            last_line = output.read().decode(errors="replace").strip().rpartition("\n")[2]
            raise CommandFailed(f"{command[0]} for {name} exited with status {process.returncode}: {last_line}")
