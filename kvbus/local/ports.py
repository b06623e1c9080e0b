"""Allocation of free TCP ports. Each temporary cluster reserves its own port blocks, even across processes."""

import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from kvbus.errors import ConfigError
from kvbus.local.folder import HOST, PORT_NAMES, PORTS_PER_NODE, LocalNode

DEFAULT_BASE_PORT = 7400
_OUTGOING = Path("/proc/sys/net/ipv4/ip_local_port_range")

_FIRST_PORT = 17_400
_BLOCK_PORTS = 100
_BLOCKS = 100
_KEPT_OFFSET = _BLOCK_PORTS - 2


def check_ports(nodes: Sequence[LocalNode]) -> None:
    """Check that every port of ``nodes`` is free."""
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
    except OSError, ValueError:
        return None
    return range(first, last + 1) if ports.start <= last and ports.stop > first else None


class PortBlock:
    """A block of free ports for ``nodes`` nodes, starting at ``base``, which is ``preferred`` if possible.

    The block stays reserved until it is closed or its process exits. Ports are reserved in ranges of 100. This
    object binds the last port of each range, which signals to other instances that the whole range is reserved.
    It also skips the ranges that :func:`keep_block` keeps, except the preferred one if that ``is_kept_for_me``.

    Raises:
        OSError: No block is free.
    """

    def __init__(self, nodes: int, preferred: int | None = None, *, is_kept_for_me: bool = False) -> None:
        blocks = -(-(nodes * PORTS_PER_NODE + 1) // _BLOCK_PORTS)
        bases = [_FIRST_PORT + number * _BLOCK_PORTS for number in range(_BLOCKS)]
        if preferred is not None and preferred + blocks * _BLOCK_PORTS <= 65_536:
            bases.insert(0, preferred)
        for base in bases:
            self.base = base
            self._claims: list[socket.socket] = []
            is_mine = is_kept_for_me and base == preferred
            if self._claim(blocks) and self._is_free(nodes) and (is_mine or not self._is_kept(blocks)):
                return
            self.close()
        raise OSError(f"no {nodes * PORTS_PER_NODE} free ports above {_FIRST_PORT}")

    def close(self) -> None:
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

    def _is_kept(self, blocks: int) -> bool:
        ports = (self.base + number * _BLOCK_PORTS + _KEPT_OFFSET for number in range(blocks))
        return not all(_can_be_bound(port, may_share=False) for port in ports)


def keep_block(base: int) -> socket.socket:
    """Keep other stores and temporary clusters out of the block at ``base``, until the returned socket is closed.

    The ports of a node that has crashed are free until it restarts, but its clients still connect to them.
    """
    marker = socket.socket()
    # The store's previous keeper may not have exited yet. Only Linux lets both bind the port.
    marker.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    with suppress(OSError):
        marker.bind((HOST, base + _KEPT_OFFSET))
    return marker


def _can_be_bound(port: int, *, may_share: bool = True) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, may_share)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True
