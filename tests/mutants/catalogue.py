"""All planted bugs. Each must be caught, by the campaign or by the test that it names; else a check has a hole."""

from __future__ import annotations

from tests.mutants import consensus, dead_owners, makers, moves, storage, strangers, swarm, watching

CATALOGUE = [
    *makers.MUTANTS,
    *dead_owners.MUTANTS,
    *storage.MUTANTS,
    *strangers.MUTANTS,
    *consensus.MUTANTS,
    *moves.MUTANTS,
    *watching.MUTANTS,
    *swarm.MUTANTS,
]
