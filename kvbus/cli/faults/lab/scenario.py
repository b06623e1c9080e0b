"""The lab's built-in scenario, which checks a two-way and a one-way network partition and the recovery from each."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from time import monotonic

from kvbus.cli.faults.lab.cluster import LabCluster
from kvbus.cli.faults.lab.observer import Observer
from kvbus.cli.faults.lab.report import Report
from kvbus.core.faults.partition_spec import parse_partition

# A node sends a heartbeat every 0.5 s and drops a link after 1.5 s of silence. Reconnecting may take longer, because
# the retry intervals of TCP and ZeroMQ double during the network partition.
_DETECTION_SECONDS = 6.0
_RECOVERED_SECONDS = 20.0
# This deadline expires before the node detects the network partition.
_BEFORE_DETECTION_MS = 600
_ALL_REPLICAS = 3


def run_scenario(stage: LabCluster, report: Report, announce: Callable[[str], None]) -> None:
    """Run the scenario on a started cluster. Results go to ``report``, and each step's headline goes to ``announce``.

    Raises:
        LabFailed: A check failed.
    """
    lone = stage.network.names[0]
    with Observer(stage, report, _key_on(stage, lone, "cart"), _key_on(stage, lone, "demand")) as witness:
        _Scenario(stage, witness, announce).run()


class _Scenario:
    """The steps of the scenario.

    ``lone`` is the isolated node, and ``far`` and ``third`` are the key's other owners.
    """

    def __init__(self, stage: LabCluster, witness: Observer, announce: Callable[[str], None]) -> None:
        self._network = stage.network
        self._observer = witness
        self._announce = announce
        names = stage.network.names
        self._lone = names[0]
        self._far, self._third = sorted(name for name in stage.replicas(witness.key) if name != self._lone)
        self._links = [(one, other) for one in names for other in names if one != other]

    def run(self) -> None:
        self._before_partition()
        self._two_way_partition()
        self._healed()
        self._one_way_partition()

    def _before_partition(self) -> None:
        self._begin("whole", "write an initial value")
        self._observer.put(self._lone, b"old", "ok", ctx=None)
        self._observer.check_tcp(self._lone, self._far, True)

    def _two_way_partition(self) -> None:
        """Isolate one node and write on both sides, before and after the network partition is detected."""
        witness, names = self._observer, self._network.names
        sides = f"{self._lone} | {','.join(names[1:])}"
        seen = witness.get(self._far, [b"old"], "ok")
        self._begin(sides, "write before the nodes detect the network partition")
        ways = parse_partition(sides, names)
        self._network.cut(ways)
        begun = monotonic()
        witness.put(self._lone, b"A", "degraded", ctx=seen.ctx)
        # This write normally times out. If this machine stalls, the node may detect the network partition first and
        # reply with no_quorum.
        witness.check_write_fails(self._lone, 2, "timeout", "no_quorum", deadline_ms=_BEFORE_DETECTION_MS)
        spent = monotonic() - begun
        noticed = witness.wait_for_links("down", ways, _DETECTION_SECONDS)
        witness.report.measure("cut_noticed", "both sides detect the network partition", spent + max(noticed.values()))

        self._begin(f"{sides}, noticed", "read and write on both sides")
        witness.get(self._lone, [b"A"], "degraded")
        witness.check_write_fails(self._lone, 2, "no_quorum")
        witness.put(self._far, b"B", "ok", ctx=seen.ctx)
        witness.get(self._far, [b"B"], "ok")
        witness.check_write_fails(self._far, _ALL_REPLICAS, "no_quorum")
        witness.check_tcp(self._lone, self._far, False)
        witness.check_tcp(self._far, self._third, True)

    def _healed(self) -> None:
        self._begin("healed", "both writes remain as siblings until a client replaces them")
        self._recover("recovered", "all links are up again after the heal")
        found = self._observer.get(self._lone, [b"A", b"B"], "ok", r=_ALL_REPLICAS)
        self._observer.put(self._third, b"A+B", "ok", ctx=found.ctx, w=_ALL_REPLICAS)
        self._observer.get(self._far, [b"A+B"], "ok", r=_ALL_REPLICAS)

    def _one_way_partition(self) -> None:
        """Drop the traffic from one node to another, while a third node stays connected to both.

        A UDP probe shows that the reverse direction still works. TCP fails in both directions, because it needs
        acknowledgements to send data or to open a connection.
        """
        witness, lone, far = self._observer, self._lone, self._far
        way = f"{lone} -> {far}"
        self._begin(way, "UDP needs only one direction, but TCP needs both")
        self._network.cut(parse_partition(way, self._network.names))
        noticed = witness.wait_for_links("down", [(lone, far), (far, lone)], _DETECTION_SECONDS)
        witness.report.measure("one_way_noticed_by_receiver", f"{way}: detected by {far}", noticed[far, lone])
        witness.report.measure("one_way_noticed_by_sender", f"{way}: detected by {lone}", noticed[lone, far])
        witness.check_udp(lone, far, False)
        witness.check_udp(far, lone, True)
        witness.check_tcp(far, lone, False)
        witness.put(lone, b"C", "ok", ctx=b"")
        witness.get(far, [b"A+B", b"C"], "ok")
        witness.check_write_fails(far, _ALL_REPLICAS, "no_quorum")
        for name in (lone, far):
            witness.check_link_not_down(self._third, name)
        self._begin("healed again", "all replicas converge")
        self._recover("one_way_recovered", "all links are up again after the second heal")
        found = witness.get(far, [b"A+B", b"C"], "ok", r=_ALL_REPLICAS)
        witness.put(lone, b"D", "ok", ctx=found.ctx, w=_ALL_REPLICAS)
        witness.get(self._third, [b"D"], "ok", r=_ALL_REPLICAS)

    def _recover(self, name: str, what: str) -> None:
        self._network.heal()
        back = self._observer.wait_for_links("up", self._links, _RECOVERED_SECONDS)
        self._observer.report.measure(name, what, max(back.values()))

    def _begin(self, network: str, headline: str) -> None:
        self._observer.network = network
        self._announce(f"{network}: {headline}")


def _key_on(stage: LabCluster, name: str, word: str) -> bytes:
    """Return the first of the keys ``word``, ``word-1``, … that has a replica on the node ``name``."""
    keys = (f"{word}-{number}".encode() if number else word.encode() for number in count())
    return next(key for key in keys if name in stage.replicas(key))
