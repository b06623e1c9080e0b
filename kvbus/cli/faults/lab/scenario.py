"""The lab's built-in scenario, which checks a two-way and a one-way network partition and the recovery from each."""

from collections.abc import Callable
from contextlib import closing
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


def run_scenario(cluster: LabCluster, report: Report, announce: Callable[[str], None]) -> None:
    """Run the scenario on a started cluster. Results go to ``report``, and each step's headline goes to ``announce``.

    Raises:
        LabFailed: A check failed.
    """
    isolated = cluster.network.names[0]
    key, refused_key = _key_on(cluster, isolated, "cart"), _key_on(cluster, isolated, "demand")
    with closing(Observer(cluster, report, key, refused_key)) as observer:
        _Scenario(cluster, observer, announce).run()


class _Scenario:
    """The steps of the scenario. ``_second`` and ``_third`` own the key together with the node ``_isolated``."""

    def __init__(self, cluster: LabCluster, observer: Observer, announce: Callable[[str], None]) -> None:
        self._network = cluster.network
        self._observer = observer
        self._announce = announce
        names = cluster.network.names
        self._isolated = names[0]
        self._second, self._third = sorted(name for name in cluster.replicas(observer.key) if name != self._isolated)
        self._links = [(one, other) for one in names for other in names if one != other]

    def run(self) -> None:
        self._before_partition()
        self._two_way_partition()
        self._healed()
        self._one_way_partition()

    def _before_partition(self) -> None:
        self._begin("whole", "write an initial value")
        self._observer.put(self._isolated, b"old", "ok", ctx=None)
        self._observer.check_tcp(self._isolated, self._second, True)

    def _two_way_partition(self) -> None:
        """Isolate one node and write on both sides, before and after the network partition is detected."""
        observer, names = self._observer, self._network.names
        sides = f"{self._isolated} | {','.join(names[1:])}"
        seen = observer.get(self._second, [b"old"], "ok")
        self._begin(sides, "write before the nodes detect the network partition")
        ways = parse_partition(sides, names)
        self._network.cut(ways)
        started_at = monotonic()
        observer.put(self._isolated, b"A", "degraded", ctx=seen.ctx)
        # This write normally times out. If this machine stalls, the node may detect the network partition first and
        # reply with no_quorum.
        observer.check_write_fails(self._isolated, 2, "timeout", "no_quorum", deadline_ms=_BEFORE_DETECTION_MS)
        spent = monotonic() - started_at
        noticed = observer.wait_for_links("down", ways, _DETECTION_SECONDS)
        observer.report.measure("cut_noticed", "both sides detect the network partition", spent + max(noticed.values()))

        self._begin(f"{sides}, noticed", "read and write on both sides")
        observer.get(self._isolated, [b"A"], "degraded")
        observer.check_write_fails(self._isolated, 2, "no_quorum")
        observer.put(self._second, b"B", "ok", ctx=seen.ctx)
        observer.get(self._second, [b"B"], "ok")
        observer.check_write_fails(self._second, _ALL_REPLICAS, "no_quorum")
        observer.check_tcp(self._isolated, self._second, False)
        observer.check_tcp(self._second, self._third, True)

    def _healed(self) -> None:
        self._begin("healed", "both writes remain as siblings until a client replaces them")
        self._recover("recovered", "all links are up again after the heal")
        reply = self._observer.get(self._isolated, [b"A", b"B"], "ok", r=_ALL_REPLICAS)
        self._observer.put(self._third, b"A+B", "ok", ctx=reply.ctx, w=_ALL_REPLICAS)
        self._observer.get(self._second, [b"A+B"], "ok", r=_ALL_REPLICAS)

    def _one_way_partition(self) -> None:
        """Drop the traffic from one node to another, while a third node stays connected to both.

        A UDP probe shows that the reverse direction still works. TCP fails in both directions, because it needs
        acknowledgements to send data or to open a connection.
        """
        observer, isolated, second = self._observer, self._isolated, self._second
        way = f"{isolated} -> {second}"
        self._begin(way, "UDP needs only one direction, but TCP needs both")
        self._network.cut(parse_partition(way, self._network.names))
        noticed = observer.wait_for_links("down", [(isolated, second), (second, isolated)], _DETECTION_SECONDS)
        observer.report.measure(
            "one_way_noticed_by_receiver", f"{way}: detected by {second}", noticed[second, isolated]
        )
        observer.report.measure(
            "one_way_noticed_by_sender", f"{way}: detected by {isolated}", noticed[isolated, second]
        )
        observer.check_udp(isolated, second, False)
        observer.check_udp(second, isolated, True)
        observer.check_tcp(second, isolated, False)
        observer.put(isolated, b"C", "ok", ctx=b"")
        observer.get(second, [b"A+B", b"C"], "ok")
        observer.check_write_fails(second, _ALL_REPLICAS, "no_quorum")
        for name in (isolated, second):
            observer.check_link_not_down(self._third, name)
        self._begin("healed again", "all replicas converge")
        self._recover("one_way_recovered", "all links are up again after the second heal")
        reply = observer.get(second, [b"A+B", b"C"], "ok", r=_ALL_REPLICAS)
        observer.put(isolated, b"D", "ok", ctx=reply.ctx, w=_ALL_REPLICAS)
        observer.get(self._third, [b"D"], "ok", r=_ALL_REPLICAS)

    def _recover(self, name: str, what: str) -> None:
        self._network.heal()
        back = self._observer.wait_for_links("up", self._links, _RECOVERED_SECONDS)
        self._observer.report.measure(name, what, max(back.values()))

    def _begin(self, network: str, headline: str) -> None:
        self._observer.network = network
        self._announce(f"{network}: {headline}")


def _key_on(cluster: LabCluster, name: str, word: str) -> bytes:
    """Return the first of the keys ``word``, ``word-1``, … that has a replica on the node ``name``."""
    keys = (f"{word}-{number}".encode() if number else word.encode() for number in count())
    return next(key for key in keys if name in cluster.replicas(key))
