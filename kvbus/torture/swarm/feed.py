"""The feed workload: clients write to a keyspace with a history, and consumers crash and resume from their cursors."""

from dataclasses import replace
from functools import partial
from random import Random
from typing import cast

from kvbus.client.api.feed import ChangeFeed
from kvbus.client.api.options import default_params
from kvbus.core.history import MIN_HISTORY_MS
from kvbus.core.keyspace import Keyspace
from kvbus.errors import ClientError, HistoryLost
from kvbus.sim.plain_client import Fields, PlainClient
from kvbus.sim.world import World
from kvbus.testing.verdict import Verdict
from kvbus.torture.checks.feed import Subscription, Values, Write, check_feed
from kvbus.torture.swarm.session import Session, outcome_of

FEED_KEYSPACE = Keyspace(name="feed", mode="cp", placement="tags", history_ms=5000)
"""The retention is shorter than a command or a file allows, so that leaders trim the history during the faults."""
_TAGS = [[b"{%s}/%d" % (tag, number) for number in range(5)] for tag in (b"north", b"south", b"east")]
_KEYS = [key for keys in _TAGS for key in keys]
_MAX_OUTAGES_SECONDS = (0.5, 9.0)
"""The longest outage of each consumer. The second one sometimes outlasts the retention."""
_POLL_SECONDS, _RESTART_SECONDS, _CLOCK_ERROR_SECONDS, _DRAIN_SECONDS = 0.1, 0.5, 1.0, 8.0
_CRASH_CHANCE = 0.04
_TTL_MS = 700


class Feed:
    """The writers and the consumers of the keyspace ``FEED_KEYSPACE``."""

    def __init__(self, world: World, clients: dict[str, PlainClient], rng: Random, rate: float) -> None:
        self._world, self._rng, self._rate = world, rng, rate
        self._session = Session(world, clients, rng, FEED_KEYSPACE.name, FEED_KEYSPACE.mode)
        self._writes: list[Write] = []
        self._transactions: list[tuple[Write, Fields]] = []
        self._consumers: list[_Consumer] = []
        self._is_restarted = False

    def start(self, end: float) -> None:
        """Write until the virtual time ``end``. In some runs, an operator ends the history and starts it again."""
        timeline = self._world.timeline
        self._consumers = [_Consumer(self._world, self._session, self._rng, each, end) for each in _MAX_OUTAGES_SECONDS]
        self._write(end)
        self._is_restarted = self._rng.random() < 1 / 4
        if self._is_restarted:
            timeline.at(self._rng.uniform(timeline.now, end), partial(self._set_history, 0))

    def verdict(self, *, clocks_are_right: bool) -> Verdict:
        """Let the consumers catch up, and check them. Call this after the cluster has recovered."""
        world = self._world
        world.timeline.run(_DRAIN_SECONDS)
        stored = {each.key: each.values[0] for each in world.client(keyspace=FEED_KEYSPACE.name).scan(with_values=True)}
        justified = {
            "too_old": not clocks_are_right,
            "restarted": self._is_restarted,
            "replaced": world.keyspace(FEED_KEYSPACE.name).rev_base,
        }
        verdict = check_feed(
            self._writes,
            [each for consumer in self._consumers for each in consumer.subscriptions],
            {key: stored.get(key) for key in _KEYS},
            [cause for cause, is_justified in justified.items() if is_justified],
            FEED_KEYSPACE.history_ms / 1000 - _CLOCK_ERROR_SECONDS,
        )
        stuck = [f"a consumer is not running in the end: {each.error}" for each in self._consumers if not each.current]
        return replace(verdict, ok=False, reason=stuck[0]) if stuck else verdict

    def _set_history(self, history_ms: int) -> None:
        """Change the setting, and repeat that until a node has confirmed it. Undo a change to 0 soon afterwards."""
        timeline = self._world.timeline

        def on_reply(reply: Fields | None) -> None:
            if outcome_of(reply)[0] != "ok":
                timeline.at(timeline.now + 1, partial(self._set_history, history_ms))
            elif not history_ms:
                timeline.at(timeline.now + self._rng.uniform(0, 2), partial(self._set_history, MIN_HISTORY_MS))

        fields = {"op": "admin.keyspace", "name": FEED_KEYSPACE.name, "history_ms": history_ms}
        self._session.send(self._session.choose_member(), fields, on_reply)

    def _write(self, end: float) -> None:
        rng, timeline = self._rng, self._world.timeline
        if timeline.now >= end:
            return
        timeline.at(timeline.now + rng.expovariate(self._rate), partial(self._write, end))
        keys, value, draw = rng.sample(rng.choice(_TAGS), 3), b"%d" % len(self._writes), rng.random()
        write, fields = Write({keys[0]: value}, timeline.now), dict[str, object](op="put", key=keys[0], value=value)
        if draw < 0.1 and self._transactions:
            self._send(*rng.choice(self._transactions[-5:]))
            return
        if draw < 0.35:
            write.values = {keys[0]: value + b"a", keys[1]: value + b"b", keys[2]: None}
            fields = {
                "op": "txn",
                "put": [[key, write.values[key]] for key in keys[:2]],
                "delete": keys[2:],
                "once": value,
            }
            self._transactions.append((write, fields))
        elif draw < 0.5:
            write.values, fields = {keys[0]: None}, {"op": "delete", "key": keys[0]}
        elif draw < 0.6:
            fields |= {"op": "cas", "rev": 0}
        elif draw < 0.7:
            write.values, fields = {}, {"op": "touch", "key": keys[0]}
        elif draw < 0.85:
            write.has_ttl, fields["ttl_ms"] = True, _TTL_MS
        self._writes.append(write)
        self._send(write, fields)

    def _send(self, write: Write, fields: Fields) -> None:
        def on_reply(reply: Fields | None) -> None:
            outcome = outcome_of(reply)[0]
            write.may_have_committed |= outcome != "failed"
            if reply is not None and outcome == "ok":
                write.rev = cast("int | None", reply.get("rev"))

        self._session.send(self._session.choose_node(), fields, on_reply)


class _Consumer:
    """A process that stores each batch together with its cursor, and crashes at random until the time ``end``."""

    def __init__(self, world: World, session: Session, rng: Random, max_outage_seconds: float, end: float) -> None:
        self._world, self._session, self._rng = world, session, rng
        self._max_outage_seconds, self._end = max_outage_seconds, end
        self.subscriptions: list[Subscription] = []
        self.current: Subscription | None = None
        self.error: ClientError | None = None
        self._start()

    def _start(self) -> None:
        self._shell = self._world.open_shell(routing="topology")
        self._shell.machine.watches.warn = lambda *_: None
        cursor = None if self.current is None else self.current.cursor
        self._feed = ChangeFeed(default_params(FEED_KEYSPACE.name, 2000), b"", None, cursor)
        self._shell.machine.watches.add(self._feed)
        self._shell.wake()
        self._poll()

    def _poll(self) -> None:
        timeline, rng = self._world.timeline, self._rng
        outage_seconds = None
        try:
            while (batch := self._feed.pop_change()) is not None:
                if timeline.now < self._end and rng.random() < _CRASH_CHANCE:
                    outage_seconds = min(rng.uniform(0, self._max_outage_seconds), self._end - timeline.now)
                    break
                if self.current is None:
                    self.current = Subscription(timeline.now, batch.cursor)
                    self.subscriptions.append(self.current)
                    self._scan(self.current)
                self.current.batches.append(batch.changes)
                self.current.cursor = batch.cursor
        except ClientError as error:
            self.error, outage_seconds = error, _RESTART_SECONDS
            if isinstance(error, HistoryLost) and self.current is not None:
                self.current.loss, self.current.lost_at = str(error.details["cause"]), timeline.now
                self.current = None
        if outage_seconds is None:
            timeline.at(timeline.now + _POLL_SECONDS, self._poll)
        else:
            self._shell.close()
            timeline.at(timeline.now + outage_seconds, self._start)

    def _scan(self, subscription: Subscription) -> None:
        timeline = self._world.timeline

        def on_reply(reply: Fields | None) -> None:
            if reply is None or not reply["ok"] or reply.get("errors"):
                timeline.at(timeline.now + 1, partial(self._scan, subscription))
            else:
                subscription.scanned = _values(reply)

        self._session.send(self._session.choose_member(), {"op": "mget", "keys": _KEYS}, on_reply)


def _values(reply: Fields) -> Values:
    rows = zip(_KEYS, cast("list[list[bytes]]", reply["values"]), strict=True)
    return {key: values[0] for key, values in rows if values}
