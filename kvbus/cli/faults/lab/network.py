"""The lab's network: one bridge, one network namespace per node, and the set of blocked directions.

Every packet between two nodes crosses the bridge, where nftables sees the bridge ports of the sender and the receiver.
A single set of (sender, receiver) pairs therefore describes all network partitions, including one-way ones. A process
outside the nodes' namespaces uses the bridge's own address. The rules do not apply to that address, so the process can
always reach every node.
"""

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from kvbus.core.faults.partition_spec import LinkDirection
from kvbus.errors import ConfigError
from kvbus.local.folder import ClusterFolder
from kvbus.system.paths import exists

LAB_VARIABLE = "KVBUS_LAB"
# This path is a tmpfs on every Linux system, and the lab can safely mount its own tmpfs over it.
DATA_MOUNT = "/dev/shm"
FOLDER = Path(DATA_MOUNT, "kvbus-lab")
_BRIDGE = "kvbus-lab"
_BRIDGE_ADDRESS = "10.77.0.254/24"
_OUTER = "outer"
_TABLE = "bridge kvbus_lab"
# ARP is always allowed. Otherwise address resolution would fail after a few seconds, and a one-way network partition
# would block both directions.
BRIDGE_RULES = f"""
table {_TABLE} {{
    set cut {{ type ifname . ifname; }}
    chain between_nodes {{
        type filter hook forward priority 0; policy accept;
        ether type arp accept
        iifname . oifname @cut drop
    }}
}}
"""


def address_of(number: int) -> str:
    """Return the IPv4 address of a node, given its zero-based index."""
    return f"10.77.0.{number + 1}"


class Network:
    """A lab's network, usable from any of its namespaces. ``names`` lists the nodes in order."""

    def __init__(self, folder: Path, names: Sequence[str]) -> None:
        self.folder = folder
        self.names = list(names)

    def nsenter_prefix(self, name: str) -> list[str]:
        """Return the prefix that runs a command in the network namespace of the node ``name``."""
        return ["nsenter", f"--net={self._namespace(name)}"]

    def cut(self, directions: Sequence[LinkDirection]) -> None:
        """Drop all traffic in these directions, in addition to the directions that are already blocked."""
        pairs = ", ".join(f'"{sender}" . "{receiver}"' for sender, receiver in directions)
        self._nft(f"add element {_TABLE} cut {{ {pairs} }}")

    def heal(self) -> None:
        """Remove all network partitions."""
        self._nft(f"flush set {_TABLE} cut")

    def build(self) -> None:
        """Create the directory, the bridge and the nodes' namespaces.

        The calling process must already be in the lab's new, private network and mount namespaces.

        Raises:
            ConfigError: A step failed. The message includes the tool's error output.
        """
        _run(["mount", "--types", "tmpfs", "kvbus-lab", DATA_MOUNT])
        self._namespace(_OUTER).parent.mkdir(parents=True)
        self._namespace(_OUTER).touch()
        _run(["mount", "--bind", "/proc/self/ns/net", str(self._namespace(_OUTER))])
        _run(
            ["ip", "-batch", "-"],
            "link set lo up",
            f"link add {_BRIDGE} type bridge",
            f"addr add {_BRIDGE_ADDRESS} dev {_BRIDGE}",
            f"link set {_BRIDGE} up",
        )
        for number, name in enumerate(self.names):
            self._join(name, address_of(number))
        self._nft(BRIDGE_RULES)

    def _join(self, name: str, address: str) -> None:
        """Create a node's namespace and connect it to the bridge. The bridge port is named after the node."""
        namespace = self._namespace(name)
        namespace.touch()
        _run(["unshare", f"--net={namespace}", "true"])
        _run(
            ["ip", "-batch", "-"],
            f"link add name {name} type veth peer name eth0 netns {namespace}",
            f"link set {name} master {_BRIDGE} up",
        )
        _run(
            [*self.nsenter_prefix(name), "ip", "-batch", "-"],
            "link set lo up",
            f"addr add {address}/24 dev eth0",
            "link set eth0 up",
        )

    def _namespace(self, name: str) -> Path:
        return self.folder / "net" / name

    def _nft(self, text: str) -> None:
        # The caller may be in a node's namespace, but the rules are in the outer namespace.
        _run([*self.nsenter_prefix(_OUTER), "nft", "-f", "-"], text)


def current_network() -> Network:
    """Return the network of the lab that this process runs in.

    Raises:
        ConfigError: This process is not running in a lab.
    """
    named = os.environ.get(LAB_VARIABLE)
    if not named:
        raise ConfigError(
            f"not inside a lab ({LAB_VARIABLE} is not set); cut and heal work only in a command started with: "
            "kvbus lab --run -- COMMAND"
        )
    folder = Path(named)
    if not exists(folder / "net" / _OUTER):
        raise ConfigError(f"{LAB_VARIABLE} is {folder}, which is not a lab; start one with: kvbus lab --run -- COMMAND")
    return Network(folder, [node.name for node in ClusterFolder(folder).nodes()])


def _run(command: Sequence[str], *lines: str) -> None:
    """Run a tool with ``lines`` on its standard input, and raise ``ConfigError`` if it fails."""
    process = subprocess.run(command, input="\n".join(lines), capture_output=True, text=True, check=False)
    if process.returncode:
        stderr = " ".join(process.stderr.split())
        raise ConfigError(f"cannot configure the lab's network; `{' '.join(command)}` reported: {stderr}")
