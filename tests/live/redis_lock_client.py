"""A process that uses redis-py's ``Lock`` and a scripted rate limiter until its standard input is closed.

It prints a line when it is ready, and finally its results as JSON. Any failed call ends it with a traceback.
"""

import json
import select
import sys
from time import monotonic

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

FIXED_WINDOW = """
local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return {count, redis.call('PTTL', KEYS[1])}
"""
WINDOW_MS = 3_600_000


def main(port: int) -> None:
    client = redis.Redis("127.0.0.1", port, socket_timeout=60, retry=Retry(NoBackoff(), 0))
    hit, lock = client.register_script(FIXED_WINDOW), client.lock("lock", timeout=120, sleep=0.05, blocking_timeout=0.1)
    counts, holds = [], []
    print(flush=True)
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        count, ttl_ms = hit(["limit"], [WINDOW_MS])
        assert 0 < ttl_ms <= WINDOW_MS
        counts.append(count)
        if lock.acquire():
            # The monotonic clock is the same for all processes of a machine.
            acquired_at = monotonic()
            guarded = int(client.get("guarded") or 0)
            lock.extend(1)
            client.set("guarded", guarded + 1)
            holds.append((acquired_at, monotonic()))
            lock.release()
    print(json.dumps({"counts": counts, "holds": holds}))


if __name__ == "__main__":
    main(int(sys.argv[1]))
