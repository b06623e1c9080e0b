"""Mutants of ``retry_writes``, which the swarm's retrying clients must detect."""

from functools import partial
from itertools import count

from kvbus.client.machine.hedging import Hedge
from kvbus.torture.plan import SWARM
from tests.mutants.planting import Mutant, replace_method

_copy = Hedge.copy


def changes_the_id_of(changed_kind):
    ids = count()

    def copy(self, settled):
        attempt = _copy(self, settled)
        if attempt.kind == changed_kind and "once" in (fields := dict(attempt.params.options)):
            attempt.params = attempt.params._replace(options=(*{**fields, "once": b"%d" % next(ids)}.items(),))
        return attempt

    replace_method(Hedge, "copy", copy)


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
