"""Allocation of free TCP ports. Each temporary cluster reserves its own port blocks, even across processes."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from pathlib import Path

from kvbus.errors import ConfigError
from kvbus.local.folder import HOST, PORT_NAMES, PORTS_PER_NODE, LocalNode

DEFAULT_BASE_PORT = 7400
_OUTGOING = Path("/proc/sys/net/ipv4/ip_local_port_range")

_FIRST_PORT = 17_400
_BLOCK_PORTS = 100
_BLOCKS = 100


def check_ports(nodes: Sequence[LocalNode]) -> None:
    """Check that every port of ``nodes`` is free.

    Raises:
        ConfigError: A port is in use. The message names it and suggests a free base port.
    """
    for node in nodes:
        for purpose in PORT_NAMES:
            if not _can_be_bound(port := node.port(purpose)):
                raise ConfigError(
                    f"port {port} ({node.name}'s {purpose} port) is in use by another process; "
                    f"choose others with --base-port, such as {free_base_port(len(nodes))}"
                )


def free_base_port(nodes: int) -> int:
    """Return a base port at which the ports for ``nodes`` nodes are free and outside the ephemeral port range."""
    needed = nodes * PORTS_PER_NODE
    for base in range(DEFAULT_BASE_PORT, 65_536 - needed, _BLOCK_PORTS):
        ports = range(base, base + needed)
        if not ephemeral_overlap(ports) and all(map(_can_be_bound, ports)):
            return base
    return DEFAULT_BASE_PORT


def ephemeral_overlap(ports: range) -> range | None:
    """Return the system's ephemeral port range if ``ports`` overlaps it, and None otherwise."""
    try:
        first, last = map(int, _OUTGOING.read_text(encoding="ascii").split())
    except (OSError, ValueError):
        return None
    return range(first, last + 1) if ports.start <= last and ports.stop > first else None


class PortBlock:
    """A block of free ports for ``nodes`` nodes, starting at ``base``, which is ``preferred`` if possible.

    The block stays reserved until it is closed or its process exits. Ports are reserved in ranges of 100. This
    object binds the last port of each range, which signals to other instances that the whole range is reserved.

    Raises:
        OSError: No block is free.
    """

    def __init__(self, nodes: int, preferred: int | None = None) -> None:
        blocks = -(-(nodes * PORTS_PER_NODE + 1) // _BLOCK_PORTS)
        bases = [_FIRST_PORT + number * _BLOCK_PORTS for number in range(_BLOCKS)]
        if preferred is not None and preferred + blocks * _BLOCK_PORTS <= 65_536:
            bases.insert(0, preferred)
        for base in bases:
            self.base = base
            self._claims: list[socket.socket] = []
            if self._claim(blocks) and self._is_free(nodes):
                return
            self.close()
        raise OSError(f"no {nodes * PORTS_PER_NODE} free ports above {_FIRST_PORT}")

    def close(self) -> None:
        """Release the reservation."""
        for claim in self._claims:
            claim.close()

    def _claim(self, blocks: int) -> bool:
        for number in range(1, blocks + 1):
            claim = socket.socket()
            self._claims.append(claim)
            try:
                claim.bind((HOST, self.base + number * _BLOCK_PORTS - 1))
            except OSError:
                return False
        return True

    def _is_free(self, nodes: int) -> bool:
        return all(_can_be_bound(self.base + offset) for offset in range(nodes * PORTS_PER_NODE))


def _can_be_bound(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True
