"""Random commands get the same replies from the gateway as from a Redis server."""

from __future__ import annotations

import socket
from random import Random

import hiredis
import pytest

from kvbus.gateway.redis.commands.table import COMMANDS, unsupported
from kvbus.gateway.redis.session_commands import SESSION_COMMANDS
from tests.live.polling import wait_for
from tests.live.redis_gateway import need, running
from tests.sim.redis_gateway import Error, packed, simulated_cluster, simulated_gateway

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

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


def comparable(name: bytes, reply):
    if isinstance(reply, Error):
        return "error"
    if name == b"TTL" and reply > 0:
        return round(reply / 1000)
    return sorted(reply) if name in UNORDERED else reply


@pytest.fixture
def reference(tmp_path_factory):
    """Yield a function that sends commands to a Redis server and returns the replies."""
    need("redis-server")
    path = tmp_path_factory.mktemp("redis") / "socket"
    with (
        running(["redis-server", "--port", "0", "--unixsocket", str(path), "--save", ""], cwd=path.parent),
        socket.socket(socket.AF_UNIX) as connection,
    ):
        wait_for(lambda: connection.connect_ex(str(path)) == 0, seconds=30, pause_seconds=0.05)
        reader = hiredis.Reader(replyError=Error, notEnoughData=...)

        def send(*commands) -> list:
            connection.sendall(b"".join(map(packed, commands)))
            replies = []
            while len(replies) < len(commands):
                if (reply := reader.gets()) is ...:
                    reader.feed(connection.recv(1 << 16))
                else:
                    replies.append(reply)
            return replies

        yield send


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


def test_every_command_of_redis_is_served_or_logged_as_refused(reference):
    names = {each[0].upper() for each in reference("COMMAND")[0]} - {*COMMANDS, *SESSION_COMMANDS}
    assert [name for name in names if not unsupported(name).kind] == [b"COMMAND"]
