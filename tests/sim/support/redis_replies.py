"""Expected replies and injected errors for tests of the Redis gateway."""

import re

from tests.sim.support.redis_gateway import Error

OK, QUEUED = b"OK", b"QUEUED"


class Fails:
    """Equal to an error reply that matches a pattern."""

    def __init__(self, pattern: str) -> None:
        self.pattern = pattern

    def __eq__(self, reply) -> bool:
        return isinstance(reply, Error) and re.search(self.pattern, reply) is not None

    def __repr__(self) -> str:
        return f"Fails({self.pattern!r})"

    __hash__ = None


def raising(error):
    def fail():
        raise error

    return fail
