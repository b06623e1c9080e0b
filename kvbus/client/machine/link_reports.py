"""The conclusions that a client draws from the nodes' reports of their links.

A faulty node reports its healthy peers as faulty, so a single report proves little. Each rule therefore compares the
reports of several nodes. Source: PROTOCOL.md, "Avoiding faulty nodes".
"""

from collections.abc import Callable, Collection, Mapping, Sequence

from kvbus.client.machine.node_selection import LinkReport
from kvbus.core.health.probation import culprits


class LinkReports:
    """The latest reports of the nodes that do not hang.

    Args:
        reports: The report from each address.
        names: The name of the verified node at each address.
        local: The addresses in the client's local data centres, or nothing if no data centre is remote.
    """

    def __init__(self, reports: Mapping[str, LinkReport], names: Mapping[str, str], local: Collection[str]) -> None:
        self._reports, self._names, self._has_remote_nodes = reports, names, bool(local)
        self._local_names = {name for address, name in names.items() if address in (local or names)}
        # The names of the peers to which each address has lost its link. A slow local link counts as lost.
        self._lost = {
            address: [*report.unreachable, *(name for name in report.slow if self._is_local_link(address, name))]
            for address, report in reports.items()
        }

    def _is_local_link(self, address: str, peer: str) -> bool:
        # If no data centre is remote, this includes the peers to which the client has no connection.
        return not self._has_remote_nodes or {peer, self._names.get(address)} <= self._local_names

    def isolated_addresses(self) -> list[str]:
        """Return the nodes that have lost several links, and that a better connected node has lost or outlived."""
        return [address for address, lost in self._lost.items() if len(lost) > 1 and self._is_cut_off(address)]

    def _is_cut_off(self, address: str) -> bool:
        # No report names a force-removed node, but that node knows of fewer removals.
        name, removals = self._names.get(address), self._reports[address].removals
        return any(
            name in lost or self._reports[other].removals > removals
            for other, lost in self._lost.items()
            if len(lost) < len(self._lost[address])
        )

    def failing(self) -> list[str]:
        """Return the names of the local nodes that are to blame for the links that are lost at present."""
        return self._culprits(self._lost.__getitem__)

    def blamed(self) -> list[str]:
        """Return the names of the local nodes to which the reports of probation point."""
        return self._culprits(lambda address: self._reports[address].probation)

    def slow(self) -> list[str]:
        """Return the names of the local nodes to which the reports of slowness point."""
        return self._culprits(lambda address: self._reports[address].slow)

    def _culprits(self, complaints: Callable[[str], Sequence[str]]) -> list[str]:
        """Return the local nodes to which the complaints of the local nodes point."""
        local = self._local_names
        return culprits(
            {
                name: [peer for peer in complaints(address) if peer in local] if address in self._reports else []
                for address, name in self._names.items()
                if name in local
            }
        )

    def outdated(self) -> list[str | None]:
        """Return the names of the nodes that know of fewer removals than another. An unverified node has no name."""
        removals = max((report.removals for report in self._reports.values()), default=0)
        return [self._names.get(address) for address, report in self._reports.items() if report.removals < removals]

    def missing_writes(self, doubted: Collection[str | None]) -> set[str]:
        """Return the names of the nodes to which a coordinator has lost its link.

        The report of a node that is ``doubted``, or has lost most of its links, counts only if the other end agrees.
        """
        names = self._names
        cut_off = [names.get(address) for address, lost in self._lost.items() if 2 * len(lost) > len(names)]
        links = {(names.get(address), peer) for address, lost in self._lost.items() for peer in lost}
        return {peer for node, peer in links if not (node in doubted or node in cut_off) or (peer, node) in links}
