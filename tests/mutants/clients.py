"""Mutants of the stop notice, of the job queue, and of the gateway's reads of several keys."""

import time
from functools import partial

from kvbus.client.jobs.claim import Claim
from kvbus.client.jobs.cluster_time import TimeSample
from kvbus.client.machine.node_selection import NodeLinks, Reason
from kvbus.gateway.redis.requests import store
from tests.mutants.planting import Mutant, edit_method, replace_function, replace_method


def ignores_stop_notice() -> None:
    avoid = NodeLinks.avoid

    def planted(links, address, until, reason=Reason.BACKOFF):
        if reason is not Reason.STOPPING:
            avoid(links, address, until, reason)

    replace_method(NodeLinks, "avoid", planted)


def due_by_own_clock(_sample, _now, delay_ms):
    return int(time.time() * 1000) + delay_ms


QUEUE_TEST = "tests/sim/client/test_queue_faults.py::test_each_job_takes_effect_once_and_none_starts_early"
MUTANTS = [
    Mutant(
        "lost-lease-acknowledged",
        "a worker takes every conflict for its own renewal, and commits a job that it has lost",
        partial(edit_method, Claim, "examine_conflict", "record is None or record.claim != self.record.claim", "False"),
        test=QUEUE_TEST,
    ),
    Mutant(
        "due-by-own-clock",
        "a client computes the due time of a job from its own wall clock",
        partial(replace_method, TimeSample, "due_ms", due_by_own_clock),
        test=QUEUE_TEST,
    ),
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
