"""Writes acknowledged by two replicas survive when nodes are killed with SIGKILL under concurrent load."""

import signal
from collections.abc import Iterator
from random import Random
from threading import Event, Thread
from time import monotonic, perf_counter, sleep

import pytest

from kvbus.client import Client
from kvbus.errors import ClientError
from tests.live.local_cluster import LocalCluster, local_cluster
from tests.live.wire_socket import WireSocket, code_of

SEED = 20_260_804
WRITERS = 4
LASTING_KEYS = 5
FRESH_KEYS_A_ROUND = 5
GETS = 1500
P99_BOUND_MS = 100.0
# With sequential gets, a single stall does not show in the percentile, so the maximum is bounded too.
MAX_BOUND_MS = 400.0


class KeyHistory:
    """The outcomes of the puts of one key by its only writer. ``sent`` numbers the puts from 1."""

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.sent = 0
        self.acknowledged = 0
        self.ctx: bytes | None = b""
        self.unknown: set[int] = set()

    def write(self, client: Client) -> str:
        """Put the next value with the context of the last acknowledged put, and return the outcome."""
        self.sent += 1
        number = self.sent
        try:
            reply = client.put(self.key, self.value(number), ctx=self.ctx, w=2)
        except ClientError as error:
            if error.definite:
                return "refused"
            self.unknown.add(number)
            return "unknown"
        self.acknowledged, self.ctx = number, reply.ctx
        return "acknowledged"

    def value(self, number: int) -> bytes:
        """Return the value of the put ``number``."""
        return self.key + b" %d" % number

    def check(self, values: list[bytes]) -> None:
        """Assert that a read from two replicas contains the last acknowledged put or a later one.

        Any other value must come from a put with an unknown outcome. Rejected puts were never written, and values
        covered by an acknowledged put have been replaced.
        """
        numbers = sorted(int(value.removeprefix(self.key + b" ")) for value in values)
        message = f"{self.key!r}: read {numbers}, acknowledged {self.acknowledged}, unknown {sorted(self.unknown)}"
        assert all(value.startswith(self.key + b" ") for value in values), message
        assert set(numbers) <= self.unknown | {self.acknowledged}, message
        if self.acknowledged:
            assert max(numbers, default=0) >= self.acknowledged, message


class Writer:
    """A thread that overwrites its own keys through any node until it is stopped.

    Some keys are written in every round. Others are written in one round only and must survive all later kills.
    """

    def __init__(self, addresses: list[str], name: int) -> None:
        self.histories: list[KeyHistory] = []
        self._name = name
        self._add_keys(LASTING_KEYS)
        self.outcomes = {"acknowledged": 0, "refused": 0, "unknown": 0}
        self.error: BaseException | None = None
        self._client = Client(addresses, deadline_ms=2000)

    def run(self, stop: Event) -> None:
        """Write until ``stop`` is set. Store any exception for the test to raise."""
        self._add_keys(FRESH_KEYS_A_ROUND)
        current = self.histories[:LASTING_KEYS] + self.histories[-FRESH_KEYS_A_ROUND:]
        try:
            while not stop.is_set():
                for history in current:
                    self.outcomes[history.write(self._client)] += 1
        except BaseException as error:
            self.error = error

    def close(self) -> None:
        self._client.close()

    def _add_keys(self, count: int) -> None:
        first = len(self.histories)
        self.histories += [KeyHistory(b"w%d-%d" % (self._name, first + number)) for number in range(count)]


def _round(cluster: LocalCluster, writers: list[Writer], victim: str, random: Random) -> None:
    stop = Event()
    threads = [Thread(target=writer.run, args=(stop,)) for writer in writers]
    for thread in threads:
        thread.start()
    try:
        sleep(random.uniform(0.02, 0.3))
        cluster.kill(victim)
        sleep(random.uniform(0.0, 0.3))
        cluster.start(victim)
        sleep(random.uniform(0.0, 0.1))
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    for writer in writers:
        if writer.error is not None:
            raise writer.error


def _check_all(cluster: LocalCluster, writers: list[Writer]) -> None:
    for name in cluster.names:
        with Client([cluster.node(name).client], routing="direct") as client:
            histories = [history for writer in writers for history in writer.histories]
            replies = client.get_many([history.key for history in histories], r=2)
            for history, reply in zip(histories, replies, strict=True):
                assert not isinstance(reply, ClientError), reply
                history.check(list(reply.values))


def _run_rounds(cluster: LocalCluster, rounds: int) -> None:
    random, begun = Random(SEED), monotonic()
    writers = [Writer(cluster.addresses, rounds * WRITERS + number) for number in range(WRITERS)]
    try:
        for _ in range(rounds):
            _round(cluster, writers, random.choice(cluster.names), random)
            _check_all(cluster, writers)
    finally:
        for writer in writers:
            writer.close()
    totals = {name: sum(writer.outcomes[name] for writer in writers) for name in writers[0].outcomes}
    print(f"{rounds} rounds in {monotonic() - begun:.0f} s: {totals}; seed {SEED}")
    assert totals["acknowledged"] > 100 * rounds


@pytest.mark.slow
def test_acknowledged_writes_survive_five_kills(cluster: LocalCluster) -> None:
    _run_rounds(cluster, 5)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_acknowledged_writes_survive_fifty_kills(cluster: LocalCluster) -> None:
    _run_rounds(cluster, 50)


@pytest.fixture(scope="module")
def quiet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run a cluster that no other module's workload has touched. The last test kills one of its nodes."""
    with local_cluster(tmp_path_factory.mktemp("quiet") / "cluster") as running:
        yield running


def _percentile(sorted_ms: list[float], share: float) -> float:
    return sorted_ms[min(len(sorted_ms) - 1, int(len(sorted_ms) * share))]


def _measure(cluster: LocalCluster, blow: signal.Signals) -> list[float]:
    """Send the signal ``blow`` to n3 and return the latencies in ms of the sequential gets that follow."""
    keys = [b"tail-%d-%d" % (blow, number) for number in range(50)]
    times_ms: list[float] = []
    cluster.restore()
    with WireSocket(cluster.node("n1").client) as wire:
        assert wire.code(op="mput", keys=keys, values=[b"v" * 100] * len(keys), w=3) == "ok"
        for number in range(200 + GETS):
            if number == 200:
                cluster.signal("n3", blow)
            begun = perf_counter()
            reply = wire.ask(op="get", key=keys[number % len(keys)])
            if number >= 200:
                times_ms.append((perf_counter() - begun) * 1000)
            assert code_of(reply) == "ok"
            assert reply["values"] == [b"v" * 100]
    return times_ms


def _assert_quick(what: str, times_ms: list[float]) -> None:
    ordered = sorted(times_ms)
    p99 = _percentile(ordered, 0.99)
    print(
        f"{len(ordered)} sequential gets, {what}: p50 {_percentile(ordered, 0.5):.2f} ms, p99 {p99:.2f} ms, "
        f"p999 {_percentile(ordered, 0.999):.2f} ms, max {ordered[-1]:.2f} ms"
    )
    assert p99 < P99_BOUND_MS
    assert ordered[-1] < MAX_BOUND_MS


@pytest.mark.slow
def test_reads_stay_fast_when_a_replica_hangs(quiet: LocalCluster) -> None:
    try:
        _assert_quick("n3 stopped at the first", _measure(quiet, signal.SIGSTOP))
    finally:
        quiet.signal("n3", signal.SIGCONT)


@pytest.mark.slow
def test_reads_stay_fast_when_a_replica_dies(quiet: LocalCluster) -> None:
    """The measurement includes the kill, so it covers the time before n1 detects the failure."""
    _assert_quick("n3 killed at the first", _measure(quiet, signal.SIGKILL))
