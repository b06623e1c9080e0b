"""Random commands get the same replies from the gateway as from a Redis server, and take effect in the same order."""

import asyncio
import socket
from contextlib import ExitStack
from functools import partial
from random import Random

import hiredis
import pytest

from kvbus.gateway.redis.commands.table import COMMANDS, unsupported
from kvbus.gateway.redis.session_commands import SESSION_COMMANDS
from tests.live.polling import wait_for
from tests.live.redis_gateway import need, running
from tests.sim.support.redis_gateway import Error, packed, simulated_cluster, simulated_gateway

pytestmark = [pytest.mark.tier("nightly"), pytest.mark.timeout(900)]

KEYS = [b"a", b"b", b"c"]
WORDS = [b"0", b"1", b"3", b"-1", b"-2", b"9", b"007", b"1.5", b"f", b"g", b"", b"text"]
# Times are far apart, so that the two clocks cannot lead to different replies.
TIMES = [b"-5", b"0", b"x"]
OPTIONS = [b"NX", b"XX", b"GT", b"LT", b"GET", b"KEEPTTL", b"PERSIST", b"EX"]
# These commands are random, or depend on the exact time or on the server's own encoding.
NAMES = sorted(
    {*COMMANDS}
    - {b"SPOP", b"SRANDMEMBER", b"PTTL", b"EXPIRETIME", b"PSETEX", b"PEXPIRE", b"HSCAN", b"SSCAN", b"MEMORY"}
)
UNORDERED = (b"SMEMBERS", b"SUNION", b"SINTER", b"SDIFF", b"HKEYS", b"HVALS", b"HGETALL")


def random_command(random: Random, times: list[bytes]) -> tuple[bytes, ...]:
    name = random.choice([*NAMES, *[b"SET", b"HSET", b"SADD", b"DEL", b"EXPIRE", b"TTL"] * 3])
    command = COMMANDS[name]
    count = abs(command.arity) + (random.choice([0, 0, 1, 2]) if command.arity < 0 else 0)
    words = [name, *random.choices(WORDS, k=count - 1)]
    words[command.keys] = random.choices(KEYS, k=len(words[command.keys]))
    time = random.choice([times.pop(), times.pop(), *TIMES])
    if name == b"EXPIREAT":
        # The simulated gateway's clock begins 1,000 s after the epoch, and the time must be in the past for both.
        time = time.removesuffix(b"000")
    if b"EXPIRE" in name or name == b"SETEX":
        words[2] = time
    if b"EXPIRE" in name or name in (b"SET", b"GETEX"):
        options = random.choices(OPTIONS, k=count - abs(command.arity))
        words[abs(command.arity) :] = [word for each in options for word in ([each, time] if each == b"EX" else [each])]
    return tuple(words)


class Pipeline:
    """Random commands on a few keys of each tag, and writes of *markers*, which are keys that are written once."""

    def __init__(self, seed: int, tags: list[str], *, has_undeclared_keys: bool) -> None:
        self._random, self._seed, self._has_undeclared_keys = Random(seed), seed, has_undeclared_keys
        self.markers: dict[str, list[str]] = {tag: [] for tag in tags}
        self.keys = [f"{{{tag}}}{seed}{name}" for tag in tags for name in "abc"]
        self.commands: list[tuple] = []
        for _ in range(self._random.choice([2, 10, 60])):
            tag, kind = self._random.choice(tags), self._random.random()
            if kind < 0.1:
                self.commands += [("MULTI",), self._command(tag), self._marker(tag), self._command(tag), ("EXEC",)]
            elif kind < 0.2:
                self.commands.append(
                    (self._random.choice(["MGET", "DEL", "EXISTS"]), *self._random.sample(self.keys, 3))
                )
            else:
                self.commands.append(self._marker(tag) if kind < 0.55 else self._command(tag))

    def _command(self, tag: str) -> tuple:
        key, other = (f"{{{tag}}}{self._seed}{name}" for name in self._random.sample("abc", 2))
        value = self._random.choice(["1", "7", "text"])
        return self._random.choice(
            [
                *(("SET", key, value), ("SET", key, value, "NX"), ("GET", key), ("DEL", key), ("INCR", key)),
                *(("APPEND", key, value), ("HSET", key, "f", value), ("HGET", key, "f"), ("SADD", key, value)),
                *(("RENAME", key, other), ("MSET", key, value, other, value), ("SET", key, value, "EX", 0)),
                self._script("return redis.call('incr', key)", key),
                self._script("return redis.call('del', key)", key),
                self._script("redis.call('set', key, 5) return redis.call('hget', key, 'f')", key),
            ]
        )

    def _marker(self, tag: str) -> tuple:
        self.markers[tag].append(key := f"{{{tag}}}{self._seed} marker {len(self.markers[tag])}")
        writes = [("SET", key, 1), ("SET", key, 1, "EX", 9000), ("HSET", key, "f", 1), ("INCR", key), ("SETNX", key, 1)]
        return self._random.choice([*writes, self._script("return redis.call('set', key, 1)", key)])

    def _script(self, body: str, key: str) -> tuple:
        """Return a script on ``key``, which it declares, or else hides behind another key or none."""
        declared = self._random.choice([[key], ["other"], []]) if self._has_undeclared_keys else [key]
        return "EVAL", f"local key = ARGV[1] {body}", len(declared), *declared, key


def without_messages(reply):
    if isinstance(reply, list):
        return [without_messages(each) for each in reply]
    return "error" if isinstance(reply, Error) else reply


def disturb(gateway, client, random: Random, keys: list[str]) -> None:
    """Delay the gateway's requests at random, and cause conflicts by writing the values of ``keys`` again."""

    def disturbed(send):
        async def call(*arguments, **options):
            await asyncio.sleep(random.choice([0, 0, 0.002, 0.01]))
            if random.random() < 0.2 and (value := client.get(key := random.choice(keys), any_type=True).typed_value):
                client.put(key, value)
            return await send(*arguments, **options)

        return call

    for name in ("get_many", "put_many", "delete_many", "txn", "incr"):
        setattr(gateway.client, name, disturbed(getattr(gateway.client, name)))


def comparable(name: bytes, reply):
    if isinstance(reply, Error):
        return "error"
    if name == b"TTL" and reply > 0:
        return round(reply / 1000)
    return sorted(reply) if name in UNORDERED else reply


def send_to_redis(connection, reader, *commands) -> list:
    connection.sendall(b"".join(map(packed, commands)))
    replies = []
    while len(replies) < len(commands):
        if (reply := reader.gets()) is ...:
            reader.feed(connection.recv(1 << 16))
        else:
            replies.append(reply)
    return replies


@pytest.fixture
def connect_to_redis(tmp_path_factory):
    """Start a Redis server. Each connection to it is a function that sends commands and returns the replies."""
    need("redis-server")
    path = tmp_path_factory.mktemp("redis") / "socket"
    with (
        running(["redis-server", "--port", "0", "--unixsocket", str(path), "--save", ""], cwd=path.parent),
        ExitStack() as connections,
    ):

        def connect():
            connection = connections.enter_context(socket.socket(socket.AF_UNIX))
            wait_for(lambda: connection.connect_ex(str(path)) == 0, seconds=30, pause_seconds=0.05)
            return partial(send_to_redis, connection, hiredis.Reader(replyError=Error, notEnoughData=...))

        yield connect


@pytest.fixture
def reference(connect_to_redis):
    return connect_to_redis()


@pytest.mark.long
def test_replies_match_those_of_redis(reference):
    with simulated_gateway(simulated_cluster()) as gateway:
        redis = gateway.connect("typed")
        for seed in range(300):
            random = Random(seed)
            times = [b"%d000" % number for number in random.sample(range(1, 1000), 100)]
            commands = [(b"DEL", *KEYS), *(random_command(random, times) for _ in range(40))]
            if seed % 3 == 0:
                ours, theirs = (send("MULTI", *commands, "EXEC")[-1] for send in (redis.pipeline, reference))
            else:
                ours = redis.pipeline(*commands) if seed % 3 == 1 else [redis(*each) for each in commands]
                theirs = reference(*commands)
            for index, command in list(enumerate(commands))[1:]:
                found, expected = (comparable(command[0], replies[index]) for replies in (ours, theirs))
                assert found == expected, f"seed {seed}: {ours[index]!r} after {commands[: index + 1]}"


@pytest.mark.parametrize(
    "seeds", [range(30), pytest.param(range(30, 400), marks=pytest.mark.long)], ids=["few", "many"]
)
@pytest.mark.parametrize("placement", ["one", "tags"])
def test_pipelines_take_effect_in_order_as_in_redis(reference, placement, seeds):
    cluster, keys = simulated_cluster(), []
    with simulated_gateway(cluster) as gateway, cluster.client(keyspace="typed") as client:
        client.admin("drop_keyspace", {"name": "typed"})
        client.admin("keyspace", {"name": "typed", "mode": "cp", "typed": True, "placement": placement})
        cluster.sleep(3)
        redis = gateway.connect("typed")
        disturb(gateway, client, Random(0), keys)
        for seed in seeds:
            tags = ["x"] if placement == "one" else ["x", "y", "z"]
            pipeline = Pipeline(seed, tags, has_undeclared_keys=placement == "one")
            keys[:] = pipeline.keys
            commands = [*pipeline.commands, *((name, key) for key in keys for name in ("TYPE", "GET", "HLEN", "SCARD"))]
            ours, theirs = (without_messages(send(*commands)) for send in (redis.pipeline, reference))
            assert ours == theirs, f"seed {seed}: {commands}"
            for markers in pipeline.markers.values():
                revisions = [client.get(key, any_type=True).rev for key in markers]
                assert all(revisions), f"seed {seed}"
                assert revisions == sorted(revisions), f"seed {seed}: {commands}"


def command_near_a_limit(random: Random) -> tuple:
    """Return a command that Redis serves, and that the gateway refuses now and then."""
    name, value = random.choice("ab"), "x" * random.choice([1, 3000, 6000, 11_000])
    return random.choice(
        [
            *(("SET", name, value), ("APPEND", name, value), ("SETRANGE", name, len(value), "y"), ("DEL", name)),
            *(("HSET", "hash", name, value), ("HDEL", "hash", name), ("SADD", "set", name + value), ("DEL", "set")),
            *(("INCR", "count"), ("INCR", "count"), ("INCR", "hash"), ("EXISTS", "k" * random.choice([1, 1, 2000]))),
        ]
    )


def as_script(commands: list[tuple]) -> tuple:
    calls = " ".join(f"redis.call({', '.join(repr(str(word)) for word in each)})" for each in commands)
    return "EVAL", calls, 0


def test_a_transaction_or_script_has_its_effect_in_redis_or_none_at_a_limit(reference):
    state = ["MGET a b count", "HMGET hash a b", "SCARD set"]
    random, outcomes = Random(0), set()
    with simulated_gateway(simulated_cluster()) as gateway:
        redis = gateway.connect("typed")
        for step in range(200):
            commands = [command_near_a_limit(random) for _ in range(random.randint(2, 4))]
            form, unit = random.choice(
                [
                    ("transaction", ["MULTI", *commands, "EXEC"]),
                    ("script", [as_script(commands)]),
                    ("script in a transaction", ["MULTI", commands[0], as_script(commands[1:]), "EXEC"]),
                ]
            )
            # The neighbours can share the unit's commit, and must not share its refusal.
            before, *_, reply, after = redis.pipeline("INCR count", *unit, "INCR count")
            is_refused = isinstance(reply, Error) and ("nothing was written" in reply or reply.startswith("EXECABORT"))
            expected = reference("INCR count", *(["PING"] if is_refused else unit), "INCR count")
            assert [before, after] == [expected[0], expected[-1]], f"step {step}"
            assert is_refused or without_messages(reply) == without_messages(expected[-2]), f"step {step}"
            assert redis.pipeline(*state) == reference(*state), f"step {step}"
            outcomes.add((form, is_refused))
    assert len(outcomes) == 6


@pytest.mark.parametrize("count", [2, 64, 65, 1024, 1025])
@pytest.mark.parametrize("name", ["MGET", "EXISTS"])
def test_a_read_of_many_keys_gives_a_reply_that_redis_has_given_meanwhile(reference, name, count):
    """The first and the last key change together, also between the two halves of each of the gateway's reads."""
    cluster, random = simulated_cluster(), Random(count)
    keys, other = [f"key{number}" for number in range(count)], cluster.client(keyspace="one")
    read, ends, possible, writes = (name, *keys), [keys[0], keys[-1]], [], []

    def write():
        if writes and random.random() < 0.7:
            if value := writes.pop():
                other.txn(put=dict.fromkeys(ends, value))
                reference(("MSET", ends[0], value, ends[1], value))
            else:
                other.txn(delete=ends)
                reference(("DEL", *ends))
            possible.extend(reference(read))

    async def get_in_halves(batch, **options):
        first = await get(batch[: len(batch) // 2], **options)
        write()
        return first + await get(batch[len(batch) // 2 :], **options)

    with simulated_gateway(cluster) as gateway:
        redis, get, gateway.client.get_many = gateway.connect(), gateway.client.get_many, get_in_halves
        for step in range(6):
            possible[:], writes[:] = reference(read), [f"{step}a", f"{step}b"] if step % 2 else [None]
            assert redis(*read) in possible, f"step {step}"


def test_watches_at_two_gateways_fail_exactly_when_they_fail_in_redis(connect_to_redis):
    cluster, random, outcomes = simulated_cluster(), Random(0), set()
    with simulated_gateway(cluster) as one, simulated_gateway(cluster) as other:
        watcher, writer = ((gateway.connect("typed"), connect_to_redis()) for gateway in (one, other))

        def compare(connections, *commands):
            ours, theirs = map(without_messages, (connections[0].pipeline(*commands), connections[1](*commands)))
            assert ours == theirs, commands
            return ours[-1]

        for _ in range(100):
            watched = random.sample("abc", random.randint(1, 2))
            if random.random() < 0.6:
                compare(writer, "DEL a b c")
            were_missing = not compare(watcher, ("WATCH", *watched), ("EXISTS", *watched))
            key = random.choice("abc")
            create = random.choice([("SET", key, 1), ("SETNX", key, 1), ("INCR", key), ("MSETNX", key, 1)])
            remove = random.choice([("DEL", key), ("GETDEL", key), ("RENAME", key, "elsewhere"), ("EXPIRE", key, 0)])
            commands = random.choice([[create, remove], [create, remove], [create], [remove], [("GET", key)]])
            for part in random.choice(
                [[commands], [[each] for each in commands], [["MULTI", *commands, "EXEC"]], [[as_script(commands)]]]
            ):
                compare(writer, *part)
            reply = compare(watcher, "MULTI", random.choice(["INCR result", "GET result", "PING"]), "EXEC")
            outcomes.add((were_missing, reply is None))
    assert len(outcomes) == 4


@pytest.mark.long
def test_every_command_of_redis_is_served_or_logged_as_refused(reference):
    names = {each[0].upper() for each in reference("COMMAND")[0]} - {*COMMANDS, *SESSION_COMMANDS}
    assert [name for name in names if not unsupported(name).kind] == [b"COMMAND"]
