"""The allocation of free local ports for tests and benchmarks, and the simulation of ports that are in use."""

import atexit
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import SystemRandom

from kvbus.errors import ConfigError
from kvbus.local.folder import HOST, PORTS_PER_NODE, planned_node
from kvbus.local.ports import check_ports

_TRIES = 50
# This range lies below the kernel's ephemeral ports.
_FIRST, _LAST = 12_000, 32_000

# A node does not use the last of its ten ports. This process binds that port until it exits, so that concurrent test
# runs do not choose the same block.
_marks = ExitStack()
atexit.register(_marks.close)


def free_base_port(nodes: int) -> int:
    """Reserve a block of free ports for ``nodes`` nodes and return its first port. Each node gets nine ports."""
    for _ in range(_TRIES):
        base = SystemRandom().randrange(_FIRST, _LAST - nodes * PORTS_PER_NODE, PORTS_PER_NODE)
        with ExitStack() as marks:
            try:
                for number in range(nodes):
                    mark = marks.enter_context(socket.socket())
                    mark.bind((HOST, base + PORTS_PER_NODE * (number + 1) - 1))
                check_ports([planned_node(Path(), number, base) for number in range(nodes)])
            except OSError, ConfigError:
                continue
            _marks.push(marks.pop_all())
        return base
    raise RuntimeError("found no free ports for a local cluster")


@contextmanager
def taken(port: int) -> Iterator[None]:
    """Listen on ``port``, as another program would."""
    with socket.socket() as other:
        # Closed connections may still be in TIME_WAIT on this port.
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind((HOST, port))
        other.listen()
        yield
