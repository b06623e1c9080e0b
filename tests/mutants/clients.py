"""Mutants of the stop notice and of the gateway's reads of several keys."""

from functools import partial

from kvbus.client.machine.node_selection import NodeLinks, Reason
from kvbus.gateway.redis.requests import store
from tests.mutants.planting import Mutant, replace_function, replace_method


def ignores_stop_notice() -> None:
    avoid = NodeLinks.avoid

    def planted(links, address, until, reason=Reason.BACKOFF):
        if reason is not Reason.STOPPING:
            avoid(links, address, until, reason)

    replace_method(NodeLinks, "avoid", planted)


MUTANTS = [
    Mutant(
        "stop-notice-ignored",
        "a client keeps writing to a node that has announced its stop",
        ignores_stop_notice,
        test="tests/sim/node/test_graceful_stop.py::test_clients_that_write_once_during_a_stop_see_no_error",
    ),
    Mutant(
        "snapshot-without-values",
        "the gateway takes the values that a conflict omits for missing keys",
        partial(replace_function, store._has_values, lambda replies: True),
        test="tests/sim/gateway/test_redis_snapshots.py::test_read_only_transaction_sees_one_point_in_time",
    ),
]
