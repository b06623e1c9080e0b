"""Mutants of the request metrics."""

from functools import partial

from kvbus.core.metrics import Metrics
from kvbus.core.request import DirectGetCall
from tests.mutants.planting import Mutant, replace_method

_TESTS = "tests/sim/node/test_measured_requests.py"
_record_reply = Metrics.record_reply


def _record_zero_for_direct_gets(self, call, sent_bytes, now):
    if isinstance(call, DirectGetCall):
        call.previous_us = 0
    _record_reply(self, call, sent_bytes, now)


def _record_without_the_queue(self, call, sent_bytes, now):
    call.queue_seconds = 0.0
    _record_reply(self, call, sent_bytes, now)


MUTANTS = [
    Mutant(
        "direct-get-latency-zero",
        "a direct get counts with a latency of 0",
        partial(replace_method, Metrics, "record_reply", _record_zero_for_direct_gets),
        test=f"{_TESTS}::test_counters_agree_with_a_client_that_uses_direct_gets",
    ),
    Mutant(
        "latency-omits-queue",
        "the latency omits the time in the queues",
        partial(replace_method, Metrics, "record_reply", _record_without_the_queue),
        test=f"{_TESTS}::test_latency_includes_the_queues_and_the_time_to_quorum_omits_them",
    ),
]
