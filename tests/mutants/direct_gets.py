"""Mutants of the gets that a client sends directly to a read quorum."""

from functools import partial

from kvbus.client.machine import direct_gets
from kvbus_modes.ap.replica.direct_reader import ApDirectReader
from tests.mutants.planting import Mutant, replace_function, replace_method

_TESTS = "tests/sim/client/test_direct_gets.py"
_add_response, _record = direct_gets._add_response, ApDirectReader._record


def _add_response_of_any_term(attempt, address, reply):
    return _add_response(attempt, address, {**reply, "stamp": 1} if type(reply.get("stamp")) is int else reply)


def _record_during_a_rebuild(self, engine_key, out):
    if self._replica.is_rebuilding:
        return self._replica.read_each([engine_key])[0][0] or b""
    return _record(self, engine_key, out)


MUTANTS = [
    Mutant(
        "direct-get-from-deposed-leader",
        "a client accepts a leader's value although a follower reports a newer term",
        partial(replace_function, _add_response, _add_response_of_any_term),
        test=f"{_TESTS}::test_value_of_a_deposed_leader_is_not_accepted",
    ),
    Mutant(
        "direct-get-counts-rebuilding-replica",
        "a replica that is being rebuilt answers direct gets",
        partial(replace_method, ApDirectReader, "_record", _record_during_a_rebuild),
        test=f"{_TESTS}::test_rebuilding_replicas_do_not_agree_that_a_key_is_absent",
    ),
]
