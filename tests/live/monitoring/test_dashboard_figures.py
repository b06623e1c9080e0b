"""With a real Prometheus, the headline panels show what the clients measure. Run with ``-s`` to see the figures."""

import os
import re
from bisect import bisect_left
from math import ceil, isnan
from time import sleep, time
from typing import NamedTuple

import pytest

from kvbus.client import Client
from kvbus.core.metrics import SECONDS_BUCKETS
from kvbus.errors import ClientError
from tests.live.local_cluster import local_cluster, run_kvbus
from tests.live.polling import wait_for
from tests.live.prometheus import Prometheus
from tests.live.wire_socket import WireSocket
from tests.monitoring import BOARDS, expanded, need_promtool, panels

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]
WINDOW_SECONDS, LEAD_SECONDS = 10, 3
TOLERANCE = 0.05
DISK_SECONDS = 0.03
COLD_KEYS = [b"cold-%d" % number for number in range(400)]
BATCH_KEYS, BATCHES_PER_SECOND = 500, 300
SLOW_DISK = """
import os, time

def slowed(call):
    def slow(*arguments):
        if os.path.exists({flag!r}):
            time.sleep({seconds})
        return call(*arguments)
    return slow

os.pread, os.fdatasync = slowed(os.pread), slowed(os.fdatasync)
"""


class Seen(NamedTuple):
    """A request as its client saw it. A ping measures the client's own time in the network and the scheduler."""

    ended_at: float
    seconds: float
    op: str
    outcome: str
    keys: int = 1
    degraded: bool = False


def timed(op, call, *arguments, **options):
    started_at, outcome, reply = time(), "ok", None
    try:
        reply = call(*arguments, **options)
    except ClientError as error:
        outcome = error.code
    return Seen(time(), time() - started_at, op, outcome, degraded=getattr(reply, "degraded", False))


def steady_load(*callers, keys=(b"a", b"b", b"c")):
    """Let each client in turn write, read and ping. A caller is a client with the options of its puts."""
    seen, ends_at = [], time() + LEAD_SECONDS + WINDOW_SECONDS
    while (now := time()) < ends_at:
        sleep(-now % 0.02)
        number = len(seen) // 3
        for client, options in callers:
            seen.append(timed("put", client.put, b"key-%d" % (number % 50), b"value", **options))
            seen.append(timed("get", client.get, keys[number % len(keys)]))
            seen.append(timed("ping", client.ping))
    return seen


def flood(address):
    """Send batches at a fixed rate that no node can serve, and never retry."""
    batches = [[b"%d-%d" % (batch, key) for key in range(BATCH_KEYS)] for batch in range(2 * BATCHES_PER_SECOND)]
    seen, sent, started_at, number = [], {}, time(), 0
    with WireSocket(address) as wire:
        while (is_sending := time() < started_at + LEAD_SECONDS + WINDOW_SECONDS) or sent:
            while is_sending and time() >= started_at + number / BATCHES_PER_SECOND:
                number += 1
                keys = batches[number % len(batches)]
                wire.send(id=number, op="mput", keys=keys, values=[b"v"] * len(keys), deadline_ms=2000)
                sent[number] = time(), "put"
                if number % 10 == 0:
                    sent[wire.send(id=b"%d" % number, op="ping")] = time(), "ping"
            while not wire.is_silent(0.001):
                reply = wire.receive()
                sent_at, op = sent.pop(reply["id"])
                codes = [error["code"] for _, error in reply.get("errors", ())]
                codes += ["ok" if reply["ok"] else reply["error"]["code"]] * (BATCH_KEYS - len(codes))
                seen += [Seen(time(), time() - sent_at, op, code, codes.count(code)) for code in set(codes)]
    return seen


class Dashboards:
    """The panels at one moment."""

    def __init__(self, prometheus, at):
        self._prometheus, self._at = prometheus, at

    def lines(self, board, title, kind="timeseries"):
        (panel,) = [each for each in panels(board) if (each["title"], each["type"]) == (title, kind)]
        return {
            re.sub(r"\{\{(\w+)\}\}", lambda name, labels=each["metric"]: labels[name[1]], target["legendFormat"]): value
            for target in panel["targets"]
            for each in self._prometheus.ask_at(expanded(target["expr"], f"{WINDOW_SECONDS}s"), self._at)
            if not isnan(value := float(each["value"][1]))
        }

    def number(self, board, title):
        return self.lines(board, title, "stat").get(title)


class Comparison:
    """Compares the panels with the requests that ended between the first and the last scrape of a window."""

    def __init__(self, prometheus, cluster, mode):
        self._prometheus, self._instance, self._mode = prometheus, cluster.node("n1").http, mode
        self.problems = []

    def check(self, phase, seen, *, is_queueing=False):
        at = seen[0].ended_at + LEAD_SECONDS + WINDOW_SECONDS - 0.5
        sleep(1)
        (scrapes,) = self._prometheus.ask_at(f'up{{instance="{self._instance}"}}[{WINDOW_SECONDS}s]', at)
        first, last = scrapes["values"][0][0], scrapes["values"][-1][0]
        window = [each for each in seen if first < each.ended_at <= last]
        self._phase, self._pings = phase, [each for each in window if each.op == "ping"]
        shown, operations = Dashboards(self._prometheus, at), [each for each in window if each.op != "ping"]

        def rate(is_counted):
            return sum(each.keys for each in operations if is_counted(each)) / (last - first)

        total, refused = rate(lambda each: True), rate(lambda each: each.outcome == "overloaded")
        self._figure("Nodes up", shown.number("overview", "Nodes up"), 3)
        self._figure("Read-only nodes", shown.number("storage", "Read-only nodes"), 0)
        self._figure("Operations", shown.number("overview", "Operations"), total)
        self._figure("Failed", shown.number("overview", "Failed"), rate(lambda each: each.outcome != "ok") / total)
        self._figure("Degraded", shown.number("overview", "Degraded"), rate(lambda each: each.degraded) / total)
        self._figure("Served", shown.lines("load", "Operations by keyspace")["default"], total - refused)
        self._figure("Refused", shown.lines("load", "Refusals by keyspace")["default"], refused)
        missed = rate(lambda each: each.outcome in ("no_quorum", "timeout"))
        self._figure("Quorum failures", sum(shown.lines("quorum-latency", "Quorum failures").values()), missed)

        started = [each for each in operations if each.outcome != "overloaded"]
        self._latency("Latency p99", shown.number("overview", "Latency p99"), started, 0.99)
        for op, title in (("put", "Write latency"), ("get", "Read latency")):
            if not (chosen := [each for each in started if each.op == op]):
                continue
            for legend, share in (("p50", 0.5), ("p95", 0.95), ("p99", 0.99)):
                self._latency(f"{title} {legend}", shown.lines("quorum-latency", title)[legend], chosen, share)
            quorum = shown.lines("quorum-latency", "Time to quorum p99")[f"{op} ({self._mode})"]
            if is_queueing:
                assert quorum < shown.lines("quorum-latency", title)["p99"]
            else:
                self._latency(f"Time to quorum, {op}", quorum, [each for each in chosen if each.outcome == "ok"], 0.99)
            if (op, self._mode) == ("put", "cp"):
                self._latency("Raft latency p99", shown.number("raft", "Latency p99"), chosen, 0.99)
        return shown

    def _figure(self, name, shown, measured):
        self._report(name, shown == pytest.approx(measured, rel=TOLERANCE), shown, measured)

    def _latency(self, name, shown, requests, share):
        # The nodes are scraped at different moments, so their windows may differ by a request at each end.
        # On a busy machine, the median of a mix of fast and slow requests can be a fast one with a long client delay.
        client_seconds = quantile(self._pings, max(share, 0.95), 2)
        lowest, highest = quantile(requests, share, -2) - client_seconds, quantile(requests, share, 2)
        low, bucket, high = (bisect_left(SECONDS_BUCKETS, each) for each in (lowest, shown, highest))
        self._report(name, low - 1 <= bucket <= high + 1, shown, quantile(requests, share))

    def _report(self, name, agrees, shown, measured):
        line = f"{self._mode}, {self._phase}: {name} shows {shown:.4g}, and the clients measured {measured:.4g}"
        print(line)
        if not agrees:
            self.problems.append(line)


def quantile(requests, share, rank_offset=0):
    ordered = sorted(requests, key=lambda each: each.seconds)
    return ordered[max(0, min(ceil(share * len(ordered)) + rank_offset, len(ordered)) - 1)].seconds


@pytest.mark.parametrize("mode", ["ap", "cp"])
def test_panels_show_what_the_clients_measure(mode, tmp_path, monkeypatch):
    need_promtool()
    slow_flag = tmp_path / "slow"
    (tmp_path / "sitecustomize.py").write_text(SLOW_DISK.format(flag=str(slow_flag), seconds=DISK_SECONDS))
    monkeypatch.syspath_prepend(tmp_path)
    with local_cluster(tmp_path / "cluster", mode=mode) as cluster, Client(cluster.addresses) as client:
        prometheus = Prometheus(tmp_path / "prometheus", cluster)
        try:
            compare_phases(prometheus, cluster, client, mode, slow_flag)
        finally:
            prometheus.close()


def compare_phases(prometheus, cluster, client, mode, slow_flag):
    def kvbus(*arguments):
        assert run_kvbus(*arguments, "--dir", str(cluster.folder)).returncode == 0

    def is_healthy():
        return run_kvbus("check", "--dir", str(cluster.folder)).returncode == 0

    comparison = Comparison(prometheus, cluster, mode)
    client.put_many({key: os.urandom(5000) for key in COLD_KEYS}, deadline_ms=30_000)
    wait_for(lambda: has_scraped(prometheus))
    shown = comparison.check("healthy", steady_load((client, {})))
    assert shown.number("overview", "Members down") == 0
    assert shown.number("raft", "Without a leader") == (0 if mode == "cp" else None)

    kvbus("flush", "--wait")
    for name in cluster.names:
        cluster.stop(name)  # A restart empties the caches.
        cluster.start(name)
    wait_for(is_healthy)
    sleep(2)
    slow_flag.touch()
    shown = comparison.check("slow disks", steady_load((client, {}), keys=COLD_KEYS))
    assert shown.lines("quorum-latency", "Read latency")["p50"] >= DISK_SECONDS * 0.8
    assert min(shown.lines("storage", "Fsync latency p99").values()) >= DISK_SECONDS
    slow_flag.unlink()

    with (
        Client(cluster.addresses[0], routing="direct") as first,
        Client(cluster.addresses[1], routing="direct") as second,
    ):
        kvbus("fault", "delay", "n1 | n2 | n3", "--ms", "20")
        comparison.check("slow links", steady_load((first, {})))
        kvbus("heal")

        kvbus("partition", "n1 | n2,n3")
        sleep(8)
        strict = {"w": 2} if mode == "ap" else {}
        # The failures are much faster. If half of the writes failed, the median could lie anywhere between both kinds.
        shown = comparison.check("network partition", steady_load((first, strict), (first, strict), (second, {})))
        assert shown.number("overview", "Failed") > 0.2
        assert shown.number("overview", "Members down") == 1
        assert (sum(shown.lines("repairs", "Hints pending").values()) > 0) == (mode == "ap")
        kvbus("heal")
    wait_for(is_healthy)
    sleep(3)

    shown = comparison.check("overload", flood(cluster.addresses[0]), is_queueing=True)
    assert shown.number("overview", "Failed") > 0.1

    for name in cluster.names:
        cluster.kill(name)
    sleep(2.5)
    shown = Dashboards(prometheus, time())
    stats = [(board, each["title"]) for board in BOARDS for each in panels(board) if each["type"] == "stat"]
    assert [title for board, title in stats if shown.number(board, title) is not None] == ["Nodes up"]
    assert shown.number("overview", "Nodes up") == 0
    assert comparison.problems == []


def has_scraped(prometheus):
    try:
        return len(prometheus.ask_at("kvbus_build_info", time())) == 3
    except OSError:
        return False
