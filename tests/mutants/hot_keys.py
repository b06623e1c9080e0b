"""Mutants of the gets that a put answers, which the swarm's clients of a hot key must detect."""

from kvbus.client.machine import state_machine
from kvbus.client.machine.queued_gets import can_answer
from kvbus.torture.plan import SWARM
from tests.mutants.planting import Mutant, replace_method

_admit = state_machine.ClientMachine._admit


def answers_from_a_put_in_flight():
    def admit(self, now):
        _admit(self, now)
        for request in self._in_flight.values():
            frame, put = request.frame, request.frame.operations[-1]
            if put.kind == "put" and put.params.keyspace in self._modes.puts_answer_gets:
                order = self._key_orders._orders[put.params.keyspace]
                while (get := order.next(put.key)) is not None and get.kind == "get" and can_answer(put, get):
                    frame.gets = frame.gets or {}
                    frame.gets.setdefault(put, []).append(order.begin(put.key))

    replace_method(state_machine.ClientMachine, "_admit", admit)


MUTANTS = [
    Mutant(
        "get-from-earlier-put", "a put that was sent before a get was issued answers that get",
        answers_from_a_put_in_flight, by=("hot key",), theme=SWARM,
    ),
]  # fmt: skip
