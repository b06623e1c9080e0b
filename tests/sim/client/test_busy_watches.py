"""A watch reads its keys once, although the node's change log turns over while the watch reads them."""

from collections import Counter
from functools import partial
from itertools import count

import pytest

from kvbus.client.api import watch
from kvbus.core import change_log
from kvbus.core.keyspace import Keyspace
from kvbus.node.watch import handler
from kvbus.testing.harness.simulated import SimulatedCluster
from tests.sim.support.watchers import Watcher

KEYSPACES = {"default": Keyspace(name="default", mode="ap"), "bank": Keyspace(name="bank", mode="cp")}
PAGE_KEYS, LOG_KEYS = 10, 50
KEYS = [b"k%02d" % number for number in range(8 * PAGE_KEYS)]

pytestmark = pytest.mark.parametrize("keyspace", KEYSPACES)


class BusyWatcher(Watcher):
    """A watcher whose every read is followed by writes to other keys, and by the next action in ``after_reads``."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.reads, self.after_reads, self._numbers = [], [], count()

    def write_other_keys(self, number):
        values = {b"other%d" % next(self._numbers): b"" for _ in range(number)}
        self.cluster.client().put_many(values, raise_on_error=True)

    def _run(self, source, operations):
        outcomes = super()._run(source, operations)
        if operations[0].kind != "watch":
            self.reads += [operation.key for operation in operations]
            self.write_other_keys(LOG_KEYS // 3)
            if self.after_reads:
                self.after_reads.pop(0)()
        return outcomes

    def take(self):
        """Run until the next heartbeat, and return the changes before it."""
        self.step()
        changes, self.changes = self.changes, []
        return [(change.key, change.value) for change in changes]


@pytest.fixture
def cluster(monkeypatch, keyspace):
    monkeypatch.setattr(watch, "_PAGE_KEYS", PAGE_KEYS)
    monkeypatch.setattr(handler, "_PAGE_KEYS", PAGE_KEYS)
    monkeypatch.setattr(handler, "BULK_KEYS", PAGE_KEYS)
    monkeypatch.setattr(change_log, "_MAX_KEYS", LOG_KEYS)
    cluster = SimulatedCluster(1, KEYSPACES)
    # A new node rejects watches until its Raft groups have leaders.
    cluster.sleep(5)
    cluster.client(keyspace=keyspace).put_many(dict.fromkeys(KEYS, b"old"), raise_on_error=True)
    return cluster


def test_listed_and_unlisted_keys_are_read_once(cluster, keyspace):
    watcher = BusyWatcher(cluster, keyspace, b"k")
    assert sorted(watcher.take()) == [(key, b"old") for key in KEYS]
    assert watcher.take() == []
    assert sorted(watcher.reads) == KEYS

    # The deletes overflow the change log, and the node no longer lists the keys.
    cluster.client(keyspace=keyspace).delete_many(KEYS[1:], raise_on_error=True)
    assert sorted(watcher.take()) == [(key, None) for key in KEYS[1:]]
    assert watcher.take() == []
    assert Counter(watcher.reads) == dict.fromkeys(KEYS, 2)


@pytest.mark.parametrize("is_initial", [True, False])
def test_writes_to_keys_that_were_already_read_precede_the_second_heartbeat(cluster, keyspace, is_initial):
    watcher, client = BusyWatcher(cluster, keyspace, b"k", is_initial=is_initial), cluster.client(keyspace=keyspace)
    written = []

    def write_half_a_page():
        keys = watcher.reads[-PAGE_KEYS // 2 :]
        client.put_many(dict.fromkeys(keys, b"new"), raise_on_error=True)
        written.extend(keys)

    watcher.after_reads = [write_half_a_page] * 7
    assert sorted(watcher.take()) == [(key, b"old") for key in KEYS if is_initial]
    assert sorted(watcher.take()) == [(key, b"new") for key in sorted(written)]
    assert len(watcher.reads) == len(KEYS) + len(written)


def test_keys_that_came_and_went_during_a_slow_pass_are_reported_once(cluster, keyspace):
    watcher, client = BusyWatcher(cluster, keyspace, b"k"), cluster.client(keyspace=keyspace)

    def come_and_go(keys):
        client.put_many(dict.fromkeys(keys, b""), raise_on_error=True)
        client.delete_many(keys, raise_on_error=True)
        cluster.sleep(watch.LAG_SECONDS)

    # The keys fill more than a page, and the last ones are written both before and after the last poll of the pass.
    brief = [b"k-brief%02d" % number for number in range(16)]
    watcher.after_reads = [partial(come_and_go, brief[first : first + 4]) for first in (0, 2, 4, 6, 8, 10, 12, 12)]
    assert len(watcher.take()) == len(KEYS)
    assert sorted(watcher.take()) == [(key, None) for key in brief]
    assert watcher.take() == []


def test_change_that_the_log_loses_within_one_page_is_found_by_a_second_pass(cluster, keyspace):
    watcher, client = BusyWatcher(cluster, keyspace, b"k"), cluster.client(keyspace=keyspace)
    watcher.after_reads = [lambda: (client.put(watcher.reads[0], b"new"), watcher.write_other_keys(LOG_KEYS))]
    assert len(watcher.take()) == len(KEYS)
    assert watcher.take() == [(watcher.reads[0], b"new")]
    assert watcher.take() == []
    assert Counter(watcher.reads) == dict.fromkeys(KEYS, 2)


def test_no_heartbeat_overtakes_a_reported_key_that_is_still_unread(cluster, keyspace):
    watcher, client = BusyWatcher(cluster, keyspace, b"k"), cluster.client(keyspace=keyspace)

    def write_an_unread_page():
        # The pass delivers these values, so the first page of reported keys holds no change.
        unread = [key for key in KEYS if key not in watcher.reads]
        client.put_many(dict.fromkeys(unread[:PAGE_KEYS], b"new"), raise_on_error=True)
        client.put(watcher.reads[0], b"new")

    watcher.after_reads = [lambda: None, write_an_unread_page]
    assert len(watcher.take()) == len(KEYS)
    watcher.after_reads = [partial(cluster.sleep, 2 * watcher.beat_seconds)]
    assert watcher.take() == [(watcher.reads[0], b"new")]
