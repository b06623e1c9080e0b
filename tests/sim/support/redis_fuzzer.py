"""A seeded fuzzer of the RESP parser and command dispatch: ``python -m tests.sim.support.redis_fuzzer SECONDS [SEED]``.

Each case is one connection. It sends plausible commands as RESP arrays or inline, in random pieces, and half of the
cases also corrupt the bytes. The gateway must not crash or hang, and its output must be valid RESP. Without corruption,
every request must get exactly one reply.
"""

import sys
from collections import Counter
from random import Random, randrange
from time import monotonic

from kvbus.gateway.redis.commands.table import COMMANDS
from kvbus.gateway.redis.parser import ProtocolError, RequestParser
from kvbus.gateway.redis.session_commands import SESSION_COMMANDS
from tests.sim.support.redis_gateway import DATABASES, PASSWORD, Error, packed, simulated_cluster, simulated_gateway

KEYS = [b"a", b"b", b"{t}a", b"{t}b", b"n"]
NUMBERS = [b"0", b"1", b"2", b"3", b"-1", b"-3", b"7", b"100", b"007", b"1.5", b"-0.25", b"10239", b"10240"]
_EXTREMES = [
    b"9223372036854775807", b"-9223372036854775808", b"9223372036854775808", b"4294967295", b"9" * 5000, b"1e9999",
    b"-inf", b"nan", b"1e-9999", b"", b" ", b"\r\n", b"\xff\x00", b"*3\r\n$1\r\n", b"*999999999\r\n", b"$99999999\r\n",
    b"x" * 1025, b"v" * 10_240, b"v" * 10_241, b"*", b"*a*a*[", b"[^a-]\\", b"[z-a]?", b"\"'", b"%~>|",
]  # fmt: skip
_OPTIONS = (
    b"NX XX GT LT GET EX PX EXAT PXAT KEEPTTL PERSIST MATCH COUNT TYPE string hash AUTH SETNAME SETINFO ID GETNAME "
    b"FLUSH SYNC default " + PASSWORD.encode()
).split()
_SPLINTERS = [
    b"*", b"$", b"\r\n", b"\n", b"\r", b"*-1\r\n", b"*0\r\n", b"*1\r\n", b"$-1\r\n", b"$0\r\n", b"*2147483647\r\n",
    b"*16384\r\n", b"$2147483647\r\n", b"%1\r\n", b"~2\r\n", b">1\r\n", b"|1\r\n", b":1\r\n", b"+OK\r\n", b"-\xff\r\n",
    b"_\r\n", b"#t\r\n", b",1.5\r\n", b"(12\r\n", b"=5\r\ntxt:a\r\n", b"!1\r\na\r\n", b'"', b"'", b"\\x", b"\x00",
    b"GET / HTTP/1.1\r\n", b"*1\r\n" * 200, b"9" * 30,
]  # fmt: skip
_ARITIES = {name: command.arity for name, command in {**COMMANDS, **SESSION_COMMANDS}.items() if name != b"QUIT"}
_NAMES = [*_ARITIES, *[b"SET", b"GET", b"MULTI", b"EXEC", b"EXEC"] * 4, b"LPUSH", b"\xc3\x28"]
_CASES_PER_CLUSTER = 500
_PARSER_RUNS = 10


def random_command(random: Random) -> tuple[bytes, ...]:
    name = random.choice(_NAMES)
    arity = _ARITIES.get(name, -1)
    count = abs(arity) - 1 + (random.choice([0, 0, 1, 2, 2, 4]) if arity < 0 else 0)
    if random.random() < 0.05:
        count = random.randrange(5)
    pools = [KEYS] * 5 + [NUMBERS, _EXTREMES], [KEYS, NUMBERS, NUMBERS, NUMBERS, _OPTIONS, _OPTIONS, _EXTREMES]
    words = [random.choice(random.choice(pools[index > 0])) for index in range(count)]
    return random.choice([name, name.lower()]), *words


def _serialized(command: tuple[bytes, ...], random: Random) -> bytes:
    if random.random() < 0.7 or sum(map(len, command)) > 3000:
        return packed(command)
    words = (word if word.isalnum() else b'"%b"' % b"".join(b"\\x%02x" % byte for byte in word) for word in command)
    return b" ".join(words) + random.choice([b"\r\n", b"\n", b" \r\n\r\n"])


def _corrupted(data: bytes, random: Random) -> bytes:
    for _ in range(random.randint(1, 3)):
        at = random.randrange(len(data) + 1)
        if random.random() < 0.6:
            at = data.rfind(b"\n", 0, at) + 1
        insert = random.choice([random.choice(_SPLINTERS), random.choice(_SPLINTERS), random.randbytes(2), b""])
        data = data[:at] + insert + data[at + random.choice([0, 0, 1, 4]) :]
    return data


def _pieces(data: bytes, random: Random) -> list[bytes]:
    cuts = sorted(random.sample(range(len(data) + 1), min(len(data), random.choice([0, 1, 3, 20]))))
    return [data[start:end] for start, end in zip([0, *cuts], [*cuts, len(data)], strict=True) if start < end]


def _parsed(pieces: list[bytes]) -> list[tuple[bytes, ...]]:
    parser, requests = RequestParser(), []
    for piece in pieces:
        parser.feed(piece)
        while (request := parser.next_request()) is not None:
            requests += [tuple(request)] if request else []
    return requests


def _run_case(gateway, random: Random, counts: Counter) -> None:
    commands = [(b"SELECT", b"%d" % random.choice(list(DATABASES)))]
    if random.random() < 0.9:
        commands.insert(0, (b"AUTH", PASSWORD.encode()))
    commands += [random_command(random) for _ in range(random.randint(1, 30))]
    data = b"".join(_serialized(command, random) for command in commands)
    for _ in range(_PARSER_RUNS):
        assert _parsed(_pieces(data, random)) == commands
        try:
            requests = _parsed(_pieces(_corrupted(data, random), random))
        except ProtocolError:
            counts["protocol errors"] += 1
        else:
            assert all(type(word) is bytes for request in requests for word in request)
    is_corrupt = random.random() < 0.5
    wire = gateway.connect()
    for piece in _pieces(_corrupted(data, random) if is_corrupt else data, random):
        wire.send(piece)
    wire.send_eof()
    replies = wire.replies()
    errors = [reply for reply in replies if isinstance(reply, Error)]
    assert not [error for error in errors if "unexpectedly" in error]
    if not is_corrupt and not any("before authentication" in error for error in errors):
        assert len(replies) == len(commands)
    counts.update({"connections": 1, "replies": len(replies), "error replies": len(errors)})


def fuzz_cluster(seed: int, cases: int = _CASES_PER_CLUSTER) -> Counter:
    """Run cases on a new cluster, and count them."""
    counts, random = Counter(), Random(seed)
    with simulated_gateway(simulated_cluster(seed=seed), has_password=True) as gateway:
        for _ in range(cases):
            _run_case(gateway, random, counts)
    return counts


def fuzz(seconds: float, seed: int) -> Counter:
    """Fuzz one cluster after another, each with the next seed, until ``seconds`` have passed."""
    counts, end = Counter(), monotonic() + seconds
    while monotonic() < end:
        try:
            counts += fuzz_cluster(seed)
        except BaseException as error:
            error.add_note(f"Reproduce with: python -m tests.sim.support.redis_fuzzer 1 {seed}")
            raise
        seed += 1
    return counts


if __name__ == "__main__":
    first_seed = int(sys.argv[2]) if len(sys.argv) > 2 else randrange(1 << 32)
    print(f"seed {first_seed}", flush=True)
    print(dict(fuzz(float(sys.argv[1]), first_seed)))
