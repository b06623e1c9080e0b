"""The metrics, the slow log and the samples of hot keys agree with what simulated clients do and see."""

from itertools import permutations
from random import Random

import pytest

from kvbus.client.api import requests
from kvbus.client.api.options import default_params
from kvbus.core.diagnostics import hot_keys
from kvbus.core.keyspace import Keyspace
from kvbus.errors import BadRequest, ClientError, RequestTimeout
from kvbus.sim.network import BadLine
from kvbus.testing.recorder import Recorder
from kvbus.torture.checks.counters import CounterCheck
from kvbus.torture.workloads.script import Runner, ScriptOperation
from tests.sim.support.worlds import settled_world

pytestmark = pytest.mark.tier("nightly")


both_modes = pytest.mark.parametrize("mode", ["ap", "cp"])
ALL_LINKS = list(permutations(["n1", "n2", "n3"], 2))
PARAMS = default_params("default", 60_000)
NETWORK_SECONDS = 0.004


def cluster(mode, **options):
    return settled_world(3, keyspaces={"default": Keyspace(name="default", mode=mode)}, run_seconds=3, **options)


def delay(world, ways, seconds):
    world.rule(ways, BadLine(delay=seconds))


def slow_disks(world, names, seconds):
    for name in names:
        world.processes[name].set_sync_seconds((seconds, seconds))


def recorded(world, recorder, op, key):
    number = recorder.begin(world.timeline.now, 0, op, key, **({"value": "v"} if op == "put" else {}))
    if op == "put":
        reply = yield requests.put(ScriptOperation, PARAMS, key, b"v", None, {})
    else:
        reply = yield requests.get(ScriptOperation, PARAMS, key, {})
    assert not isinstance(reply, ClientError), reply
    recorder.end(number, world.timeline.now, "ok", found=[] if op == "get" else None)


def one_at_a_time(world, recorder, count, ops):
    for number in range(count):
        for op in ops:
            yield from recorded(world, recorder, op, f"key-{number}")


def total(world, histograms, op):
    found = [each for process in world.processes.values() for each in getattr(process.metrics, histograms).items()]
    return sum(histogram.total for labels, histogram in found if labels[0] == op)


def slow_log(world, name):
    reply = world.client(name).admin("slowlog")
    assert all(0 <= reply["now_ms"] - entry["at_ms"] < 600_000 for entry in reply["entries"])
    return reply["entries"]


@both_modes
def test_counters_agree_with_a_client_that_uses_direct_gets(mode):
    world, recorder = cluster(mode), Recorder()
    check, shell = CounterCheck(world), world.open_shell(routing="topology")
    # This direction stands for all links of a client that is beside no node.
    world.network.separate([(-1, -1)], 0.01)
    world.timeline.run(1)
    Runner(world.timeline, shell, one_at_a_time(world, recorder, 300, ["get"]))
    world.timeline.run(10)
    verdict = check.verdict(recorder.history().operations, NETWORK_SECONDS)
    assert verdict.passed, verdict.reason
    assert total(world, "quorum_seconds", "get") == pytest.approx(300 * 0.022, rel=0.1)


@both_modes
@pytest.mark.parametrize("fault", ["slow links", "slow disks"])
def test_counters_agree_with_a_client_that_waits_for_quorums(mode, fault):
    world, recorder = cluster(mode), Recorder()
    check = CounterCheck(world)
    if fault == "slow links":
        delay(world, ALL_LINKS, 0.03)
    else:
        slow_disks(world, world.names, 0.06)
    shell = world.open_shell("n1")
    world.timeline.run(1)
    Runner(world.timeline, shell, one_at_a_time(world, recorder, 30, ["put", "get"]))
    world.timeline.run(10)
    verdict = check.verdict(recorder.history().operations, NETWORK_SECONDS)
    assert verdict.passed, verdict.reason
    assert total(world, "quorum_seconds", "put") >= 30 * 0.06


@both_modes
@pytest.mark.parametrize("keys", [1, 400], ids=["per-key queue", "request queue"])
def test_latency_includes_the_queues_and_the_time_to_quorum_omits_them(mode, keys):
    world, recorder = cluster(mode, slow_cpus=True), Recorder()
    check, client = CounterCheck(world), world.open_plain_client("n1")
    slow_disks(world, world.names, 0.02)
    world.timeline.run(1)
    for index in range(max(keys, 30)):
        key = f"key-{index % keys}"
        number = recorder.begin(world.timeline.now, 0, "put", key, value="v")
        # Writes to one key would start together if they had equal options.
        put = {
            "op": "put",
            "key": key.encode(),
            "value": b"v",
            "deadline_ms": 60_000,
            "ttl_ms": 600_000 + index // keys,
        }
        client.ask(put, lambda reply, number=number: recorder.end(number, world.timeline.now, "ok"), patience=60)
    world.timeline.run(5)
    verdict = check.verdict(recorder.history().operations, NETWORK_SECONDS)
    assert verdict.passed, verdict.reason
    assert total(world, "quorum_seconds", "put") < total(world, "request_seconds", "put") / 2
    newest = slow_log(world, "n1")[0]
    assert newest["queue_us"] > newest["quorum_us"] >= 20_000


def test_check_fails_if_a_counter_falls_but_not_after_a_restart():
    world = cluster("ap")
    check = CounterCheck(world)
    world.client("n1").put(b"k", b"v")
    assert check.verdict().passed
    world.kill("n1")
    world.start("n1")
    world.processes["n2"].metrics.shed_total = 5
    assert check.verdict().passed
    world.processes["n2"].metrics.shed_total = 4
    assert check.verdict().reason == "shed_total of n2 fell from 5 to 4"


def test_leader_changes_do_not_fall_when_raft_groups_move_away():
    world = cluster("cp")
    check = CounterCheck(world)
    world.join("n4")
    world.timeline.run(20)
    assert not world.is_rebalancing()
    assert check.verdict().passed, check.verdict().reason


def test_mode_that_measures_its_own_operations_is_not_counted_twice():
    world = cluster("ap")
    metrics = world.processes["n1"].metrics
    metrics.set_keyspaces({"default": "theirs"}, {})
    client = world.client("n1")
    client.put(b"k", b"v")
    metrics.requests("put", "theirs", "ok").observe(0.1)
    client.put(b"k", b"v")
    assert metrics.outcomes()["ok"] == 2


def test_slow_log_shows_that_a_reply_was_degraded():
    world = cluster("ap")
    delay(world, [("n1", "n3"), ("n2", "n3")], 1.2)
    assert world.client("n3").put(b"k", b"v").degraded
    assert [entry["outcome"] for entry in slow_log(world, "n3")] == ["degraded"]


def test_slow_log_names_the_replica_that_responded_last_and_omits_fast_requests():
    world = cluster("ap")
    delay(world, [("n1", "n3"), ("n2", "n3")], 1.2)
    client = world.client("n1")
    client.put(b"fast", b"v")
    client.put_many({b"first": b"v", b"second": b"v"}, w=3)
    (entry,) = slow_log(world, "n1")
    assert (entry["op"], entry["ks"], entry["key"], entry["keys"]) == ("mput", "default", b"first", 2)
    assert (entry["outcome"], entry["waited_for"], entry["queue_us"]) == ("ok", ["n3"], 0)
    assert entry["quorum_us"] == pytest.approx(1.2e6, rel=0.01)
    world.client("n3").get(b"fast", r=2)
    assert [each["waited_for"] for each in slow_log(world, "n3")] == [["n1", "n2"]]
    assert slow_log(world, "n2") == []


def test_slow_log_names_the_slow_followers_on_a_leader_and_the_leader_on_a_follower():
    world = cluster("cp", partitions=1)
    leader = world.name_of(world.processes["n1"].node.modes["cp"].leaders()[0])
    followers = [name for name in world.names if name != leader]
    slow_disks(world, followers, 0.3)
    for name, waited_for in ((leader, followers), (followers[0], [leader])):
        world.client(name).put(b"k", b"v")
        assert [each["waited_for"] for each in slow_log(world, name)] == [waited_for]


def test_slow_log_is_bounded_and_keeps_a_timeout_among_many_slow_requests():
    world = cluster("ap")
    slow_disks(world, ["n2"], 0.15)
    client = world.client("n1")
    client.ping()
    with pytest.raises(RequestTimeout):
        client.put(b"lost", b"v", w=3, deadline_ms=50)
    for number in range(150):
        client.put(b"%d" % number, b"v", w=3)
    entries = slow_log(world, "n1")
    assert [each["key"] for each in entries] == [b"%d" % number for number in range(149, 21, -1)] + [b"lost"]
    assert (entries[-1]["outcome"], entries[-1]["waited_for"]) == ("timeout", ["n2"])


@both_modes
@pytest.mark.parametrize("batch", [1, 100], ids=["direct gets", "batches"])
def test_sample_finds_a_key_with_two_percent_of_the_operations_in_bounded_memory(mode, batch, monkeypatch):
    monkeypatch.setattr(hot_keys, "_MAX_COUNTERS", 400)
    monkeypatch.setattr(hot_keys, "_KEPT_COUNTERS", 50)
    world, rng = cluster(mode), Random(1)
    client, admins = world.client(), [world.client(name) for name in world.names]
    client.put(b"large", bytes(10_000))
    for admin in admins:
        admin.admin("hotkeys", {"sample": 7, "ms": 60_000})
    keys = [b"large"] + [b"hot" if number % 50 == 0 else b"%d" % rng.randrange(100_000) for number in range(1999)]
    for start in range(0, len(keys), batch):
        client.get(keys[start]) if batch == 1 else client.get_many(keys[start : start + batch])
    assert max(len(each.metrics.samples[0].key_bytes) for each in world.processes.values()) <= 400
    results = [admin.admin("hotkeys", {"sample": 7}) for admin in admins]
    rows = [row for result in results for row in result["keys"]]
    assert sum(result["operations"] for result in results) == pytest.approx(2000, abs=3)
    assert max(rows, key=lambda row: row["operations"])["key"] == b"hot"
    assert sum(row["operations"] for row in rows if row["key"] == b"hot") == pytest.approx(40, abs=1)
    assert max(rows, key=lambda row: row["bytes"])["key"] == b"large"
    assert [each.metrics.samples for each in world.processes.values()] == [[], [], []]


def test_abandoned_samples_end_by_themselves_and_only_a_few_are_kept():
    world = cluster("ap")
    client = world.client("n1")
    for number in range(5):
        client.admin("hotkeys", {"sample": number, "ms": 1000})
    client.put_many({b"small": b"v", b"large": bytes(1000)})
    world.timeline.run(1)
    client.put(b"late", b"v")
    assert world.processes["n1"].metrics.samples == []
    sizes = {row["key"]: row["bytes"] for row in client.admin("hotkeys", {"sample": 1})["keys"]}
    assert (sizes.keys(), sizes[b"large"] - sizes[b"small"]) == ({b"small", b"large"}, 999)
    for fields in ({"sample": 0}, {"sample": 1}, {"ms": 1}, {"sample": 9, "ms": 301_000}):
        with pytest.raises(BadRequest):
            client.admin("hotkeys", fields)
