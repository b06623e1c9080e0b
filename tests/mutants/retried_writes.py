"""Mutants of ``retry_writes``, which the swarm's retrying clients must detect."""

from functools import partial

from kvbus.client.machine.repeatable import RepeatedCall
from kvbus.torture.plan import SWARM
from tests.mutants.planting import Mutant, replace_method

_request = RepeatedCall._request


def changes_the_id_of(changed_kind):
    def request(self, kind, fields, timeout_ms):
        if kind == changed_kind and "once" in fields:
            fields = {**fields, "once": self._random_bytes(16)}
        return _request(self, kind, fields, timeout_ms)

    replace_method(RepeatedCall, "_request", request)


MUTANTS = [
    Mutant(
        "retried-put-applied-twice", "each attempt of a put has a new id", partial(changes_the_id_of, "txn"),
        by=("retried once",), theme=SWARM,
    ),
    Mutant(
        "retried-incr-applied-twice", "each attempt of an increment has a new id", partial(changes_the_id_of, "incr"),
        by=("retried once",), theme=SWARM,
    ),
]  # fmt: skip
