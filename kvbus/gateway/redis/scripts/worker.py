"""The main program of a script worker. It serves one request at a time until its standard input is closed."""

import resource
import signal
import sys

import cbor2

from kvbus.gateway.redis.replies import RedisError, encode
from kvbus.gateway.redis.scripts.messages import (
    CPU_LIMIT_MS,
    ELAPSED_LIMIT_MS,
    LENGTH,
    LIMIT_KIND,
    MEMORY_EXCEEDED,
    MEMORY_LIMIT_BYTES,
    LimitExceeded,
    Request,
    Result,
    frame,
)
from kvbus.gateway.redis.scripts.sandbox import run_script

# The sandbox stops Lua code at the CPU limit. The signals of these timers kill a worker that is stuck in a C function.
_TIMER_SECONDS = {signal.ITIMER_PROF: 1.1 * CPU_LIMIT_MS / 1000, signal.ITIMER_REAL: ELAPSED_LIMIT_MS / 1000}
_ADDRESS_SPACE_BYTES = 5 * MEMORY_LIMIT_BYTES


def restrict_process() -> None:
    """Forbid new files, sockets, processes and core dumps, and bound the memory outside of Lua as well."""
    for kind, limit in (
        (resource.RLIMIT_AS, _ADDRESS_SPACE_BYTES),
        (resource.RLIMIT_NOFILE, 0),
        (resource.RLIMIT_NPROC, 0),
        (resource.RLIMIT_CORE, 0),
    ):
        current, _ = resource.getrlimit(kind)
        limit = limit if current == resource.RLIM_INFINITY else min(limit, current)
        try:
            resource.setrlimit(kind, (limit, limit))
        except ValueError, OSError:
            # macOS rejects a limit on the address space. Lua's own memory limit still applies.
            if kind != resource.RLIMIT_AS:
                raise
    for number in (signal.SIGPROF, signal.SIGALRM):
        signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    # A service manager may signal all processes of the gateway, which still needs its workers while it stops.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _serve(request: Request) -> bytes:
    try:
        return frame(run_script(request))
    except LimitExceeded as error:
        message = str(error)
    except MemoryError:
        message = MEMORY_EXCEEDED
    return frame(
        Result(encode(RedisError(message), request.is_resp3), {}, refusals=[(LIMIT_KIND, message)], is_last=True)
    )


def main() -> None:
    restrict_process()
    requests, results = sys.stdin.buffer, sys.stdout.buffer
    while header := requests.read(LENGTH.size):
        request = Request(*cbor2.loads(requests.read(*LENGTH.unpack(header))))
        for timer, seconds in _TIMER_SECONDS.items():
            signal.setitimer(timer, seconds)
        result = _serve(request)
        for timer in _TIMER_SECONDS:
            signal.setitimer(timer, 0)
        results.write(result)
        results.flush()


if __name__ == "__main__":
    main()
